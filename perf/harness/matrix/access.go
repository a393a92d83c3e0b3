package main

import (
	"context"
	"crypto/rand"
	"crypto/rsa"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"

	"felix/client"
	"felix/perf/harness/internal/scenario"
	"felix/perf/load"
)

// This file measures what access control costs.

type object = map[string]any

const ofDefault = "/v1/tenants/default"

// must ends a measurement that cannot go on.
func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

// owner is the way to a broker by its socket.
func owner(p *load.Process) load.Felix {
	f := p.Felix()
	f.AdminTransport = &http.Transport{DialContext: func(context.Context, string, string) (net.Conn, error) {
		return net.Dial("unix", p.AdminSocket)
	}}
	return f
}

// post returns a field of the answer.
func post(f load.Felix, path string, body object, field string) string {
	var answer object
	json.Unmarshal(must(f.Ask(context.Background(), "POST", path, body)), &answer)
	return fmt.Sprint(answer[field])
}

func rule(subject, on string) object {
	return object{"subject": subject, "action": "stream.publish", "object": "stream:" + on}
}

// withToken makes a broker ask for tokens, and returns the way of one whose last rule of so many lets him publish.
func withToken(p *load.Process, name string, rules int) load.Felix {
	f, outside := owner(p), p.Felix()
	outside.Token = post(f, ofDefault+"/keys", object{"name": name}, "key")
	for i := range rules - 1 {
		post(f, ofDefault+"/rbac/policies", rule("key:"+name, fmt.Sprint("default/default/other", i)), "")
	}
	post(f, ofDefault+"/rbac/policies", rule("key:"+name, "default/*/*"), "")
	f.Token = post(outside, ofDefault+"/token/exchange", nil, "felix_token")
	return f
}

// measureAccess prints the figures of docs/security.md, but for publishing, which is among the cells.
func measureAccess(sc *scenario.Run) {
	felixd := sc.Executable("felixd")
	for _, measure := range []func(*scenario.Run, *load.Process){measureExchange, measureRevocation, measureForgery} {
		sc.Scope(func(sc *scenario.Run) {
			p := must(load.StartProcess(sc.Context(), load.ProcessConfig{Command: []string{felixd}}))
			defer p.Stop()
			measure(sc, p)
		})
	}
	measureStart(sc, felixd)
}

// timed returns how long a request takes on a connection that is open.
func timed(sc *scenario.Run, method, url, token string) time.Duration {
	request := must(http.NewRequest(method, url, nil))
	request.Header.Set("Authorization", "Bearer "+token)
	begun := time.Now()
	response := must(http.DefaultClient.Do(request))
	defer response.Body.Close()
	if text, _ := io.ReadAll(response.Body); response.StatusCode != http.StatusOK {
		sc.Fatalf("%s: %s", url, text)
	}
	return time.Since(begun)
}

func measureExchange(sc *scenario.Run, p *load.Process) {
	const issuer = "https://id.invalid"
	defer http.DefaultClient.CloseIdleConnections()
	key, f := must(rsa.GenerateKey(rand.Reader, 2048)), withToken(p, "shop", 1)
	signer := must(jose.NewSigner(jose.SigningKey{Algorithm: jose.RS256, Key: key}, nil))
	post(f, ofDefault+"/idp-issuers", object{"issuer": issuer, "audiences": []string{"felix"},
		"claim_mappings": object{"groups_claim": "groups"}, "jwks": object{"keys": []jose.JSONWebKey{{Key: key.Public()}}}}, "")
	post(f, ofDefault+"/rbac/policies", rule("group:"+issuer+"#staff", "default/*/*"), "")
	tokens := make([]string, 1000)
	for i := range tokens {
		tokens[i] = must(jwt.Signed(signer).Claims(object{
			"iss": issuer, "aud": "felix", "sub": fmt.Sprint(i), "groups": "staff", "exp": time.Now().Add(time.Hour).Unix(),
		}).Serialize())
	}
	c := must(f.Dial(sc.Context()))
	defer c.Close()
	var whole, bare, write []time.Duration
	for _, token := range tokens {
		whole = append(whole, timed(sc, "POST", "http://"+p.Admin+ofDefault+"/token/exchange", token))
		bare = append(bare, timed(sc, "GET", "http://"+p.Admin+"/live", ""))
		begun := time.Now()
		must(c.Publish(sc.Context(), "orders", make([]byte, 256)))
		write = append(write, time.Since(begun))
	}
	fmt.Printf("an exchange of a new token takes %v, an empty request %v, a durable publish %v\n",
		middle(whole), middle(bare), middle(write))
}

func measureRevocation(sc *scenario.Run, p *load.Process) {
	var worst [2]time.Duration
	for run := range 2 * opts.runs {
		name := fmt.Sprint("shop", run)
		f := withToken(p, name, 1)
		c := must(f.Dial(sc.Context()))
		var last atomic.Pointer[time.Time]
		var publishers sync.WaitGroup
		for range 256 {
			publishers.Go(func() {
				for batch := slices.Repeat([][]byte{make([]byte, 256)}, 16); ; last.Store(new(time.Now())) {
					if _, err := c.PublishBatch(sc.Context(), "orders", batch); err != nil {
						return
					}
				}
			})
		}
		<-time.After(warmup)
		asked := time.Now()
		if run%2 == 0 {
			must(f.Ask(sc.Context(), "DELETE", ofDefault+"/rbac/policies", rule("key:"+name, "default/*/*")))
		} else {
			post(f, ofDefault+"/refresh-tokens/revoke", object{"principal_id": "key:" + name}, "")
		}
		publishers.Wait()
		worst[run%2] = max(worst[run%2], last.Load().Sub(asked))
		c.Close()
	}
	fmt.Printf("under full load the last ack comes at most %v after a rule is removed, %v after a bar\n", worst[0], worst[1])
}

// measureForgery has strangers offer 10,000 tokens a second with a wrong signature, 48 at a time: over connections
// to the admin listener that stay, and each with a handshake of its own. The broker answers fewer.
func measureForgery(sc *scenario.Run, p *load.Process) {
	good, c := withToken(p, "shop", 1), load.Defaults(load.Pub)
	c.Publishers, c.InFlight, c.Duration, c.Warmup = 1, 1, opts.duration, warmup
	stranger, cut := good, strings.LastIndexByte(good.Token, '.')+1
	stranger.Token, stranger.Transport = good.Token[:cut]+"forged"+good.Token[cut+6:], client.TCP
	web := &http.Transport{MaxIdleConnsPerHost: 48}
	defer web.CloseIdleConnections()
	floods := []func(){nil, func() {
		request := must(http.NewRequest("GET", "http://"+p.Admin+"/v1/whoami", nil))
		request.Header.Set("Authorization", "Bearer "+stranger.Token)
		response := must(web.RoundTrip(request))
		io.Copy(io.Discard, response.Body)
		response.Body.Close()
	}, func() { stranger.Dial(sc.Context()) }}
	var p99, answered [3][]float64
	for run := range len(floods) * opts.runs {
		kind, begun := run%len(floods), time.Now()
		ctx, stop := context.WithCancel(sc.Context())
		var strangers sync.WaitGroup
		var refused atomic.Int64
		for range 48 * min(kind, 1) {
			strangers.Go(func() {
				for due := time.Tick(48 * time.Second / 10_000); ctx.Err() == nil; <-due {
					floods[kind]()
					refused.Add(1)
				}
			})
		}
		p99[kind] = append(p99[kind], must(load.Run(sc.Context(), good, c)).Ack.P99)
		stop()
		strangers.Wait()
		answered[kind] = append(answered[kind], float64(refused.Load())/time.Since(begun).Seconds())
	}
	for kind, name := range []string{"alone", "beside forged tokens", "beside their handshakes"} {
		fmt.Printf("p99 of a lone publish %s: %.0f us; %.0f refusals a second\n", name, middle(p99[kind]), middle(answered[kind]))
	}
}

func measureStart(sc *scenario.Run, felixd string) {
	dirs := [2]string{sc.TempDir(), sc.TempDir()}
	var took [2][]time.Duration
	var rss [2][]float64
	for run := range 2*opts.runs + 2 {
		begun := time.Now()
		p := must(load.StartProcess(sc.Context(), load.ProcessConfig{Command: []string{felixd}, DataDir: dirs[run%2]}))
		f := owner(p)
		if run > 1 {
			took[run%2] = append(took[run%2], time.Since(begun))
			rss[run%2] = append(rss[run%2], must(f.Counters(sc.Context()))[load.RSSBytes]/(1<<20))
		}
		for i := 0; run == 1 && i < 10_000; i++ {
			tenant, name := fmt.Sprint("t", i/10), fmt.Sprint("k", i)
			if i%10 == 0 {
				post(f, "/v1/tenants", object{"tenant_id": tenant}, "")
			}
			post(f, "/v1/tenants/"+tenant+"/keys", object{"name": name}, "")
			post(f, "/v1/tenants/"+tenant+"/rbac/policies", rule("key:"+name, tenant+"/default/"+name), "")
		}
		must(0, p.Stop())
	}
	fmt.Printf("a start takes %v and %.0f MiB; with 10,000 rules, 10,000 keys and 1,000 tenants %v and %.0f MiB, the first %v and %.0f MiB\n",
		middle(took[0]), middle(rss[0]), middle(took[1]), middle(rss[1]), took[1][0], rss[1][0])
}
