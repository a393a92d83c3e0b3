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

// This file measures the cost of access control.

type object = map[string]any

const defaultTenantPath = "/v1/tenants/default"

// must returns v, or panics if err is not nil. A panic fails the scenario.
func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

// adminTarget returns a target that sends REST requests through the broker's admin socket, which
// needs no credentials.
func adminTarget(p *load.Process) load.Felix {
	f := p.Felix()
	f.AdminTransport = &http.Transport{DialContext: func(context.Context, string, string) (net.Conn, error) {
		return net.Dial("unix", p.AdminSocket)
	}}
	return f
}

// post sends a POST request and returns the named field of the response.
func post(f load.Felix, path string, body object, field string) string {
	var response object
	json.Unmarshal(must(f.AdminRequest(context.Background(), "POST", path, body)), &response)
	return fmt.Sprint(response[field])
}

func publishRule(subject, on string) object {
	return object{"subject": subject, "action": "stream.publish", "object": "stream:" + on}
}

// withToken creates an API key with the given number of rules, of which only the last allows
// publishing. It returns a target that authenticates as that key. Creating the first key makes the
// broker require tokens.
func withToken(p *load.Process, name string, rules int) load.Felix {
	f, outside := adminTarget(p), p.Felix()
	outside.Token = post(f, defaultTenantPath+"/keys", object{"name": name}, "key")
	for i := range rules - 1 {
		post(f, defaultTenantPath+"/rbac/policies", publishRule("key:"+name, fmt.Sprint("default/default/other", i)), "")
	}
	post(f, defaultTenantPath+"/rbac/policies", publishRule("key:"+name, "default/*/*"), "")
	f.Token = post(outside, defaultTenantPath+"/token/exchange", nil, "felix_token")
	return f
}

// measureAccess prints the measurements of docs/security.md. The cost of publishing with a token is
// measured by measureCells.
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

// timeRequest returns the duration of an HTTP request. Connections are reused between calls.
func timeRequest(sc *scenario.Run, method, url, token string) time.Duration {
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
	post(f, defaultTenantPath+"/idp-issuers", object{"issuer": issuer, "audiences": []string{"felix"},
		"claim_mappings": object{"groups_claim": "groups"}, "jwks": object{"keys": []jose.JSONWebKey{{Key: key.Public()}}}}, "")
	post(f, defaultTenantPath+"/rbac/policies", publishRule("group:"+issuer+"#staff", "default/*/*"), "")
	tokens := make([]string, 1000)
	for i := range tokens {
		tokens[i] = must(jwt.Signed(signer).Claims(object{
			"iss": issuer, "aud": "felix", "sub": fmt.Sprint(i), "groups": "staff", "exp": time.Now().Add(time.Hour).Unix(),
		}).Serialize())
	}
	c := must(f.Dial(sc.Context()))
	defer c.Close()
	var exchange, bare, write []time.Duration
	for _, token := range tokens {
		exchange = append(exchange, timeRequest(sc, "POST", "http://"+p.Admin+defaultTenantPath+"/token/exchange", token))
		bare = append(bare, timeRequest(sc, "GET", "http://"+p.Admin+"/live", ""))
		begun := time.Now()
		must(c.Publish(sc.Context(), "orders", make([]byte, 256)))
		write = append(write, time.Since(begun))
	}
	fmt.Printf("an exchange of a new token takes %v, an empty request %v, a durable publish %v\n",
		medianOf(exchange), medianOf(bare), medianOf(write))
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
		revokedAt := time.Now()
		if run%2 == 0 {
			must(f.AdminRequest(sc.Context(), "DELETE", defaultTenantPath+"/rbac/policies", publishRule("key:"+name, "default/*/*")))
		} else {
			post(f, defaultTenantPath+"/refresh-tokens/revoke", object{"principal_id": "key:" + name}, "")
		}
		publishers.Wait()
		worst[run%2] = max(worst[run%2], last.Load().Sub(revokedAt))
		c.Close()
	}
	fmt.Printf("under full load the last ack arrives at most %v after a rule is removed, %v after the key is denied\n",
		worst[0], worst[1])
}

// measureForgery measures publish latency while 48 attackers send up to 10,000 forged tokens per
// second in total: first over persistent connections to the admin listener, then with a new client
// handshake per token. The broker may process fewer.
func measureForgery(sc *scenario.Run, p *load.Process) {
	good, c := withToken(p, "shop", 1), load.Defaults(load.Pub)
	c.Publishers, c.InFlight, c.Duration, c.Warmup = 1, 1, opts.duration, warmup
	attacker, cut := good, strings.LastIndexByte(good.Token, '.')+1
	attacker.Token, attacker.Transport = good.Token[:cut]+"forged"+good.Token[cut+6:], client.TCP
	web := &http.Transport{MaxIdleConnsPerHost: 48}
	defer web.CloseIdleConnections()
	floods := []func(){nil, func() {
		request := must(http.NewRequest("GET", "http://"+p.Admin+"/v1/whoami", nil))
		request.Header.Set("Authorization", "Bearer "+attacker.Token)
		response := must(web.RoundTrip(request))
		io.Copy(io.Discard, response.Body)
		response.Body.Close()
	}, func() { attacker.Dial(sc.Context()) }}
	var p99, rejectionRate [3][]float64
	for run := range len(floods) * opts.runs {
		kind, begun := run%len(floods), time.Now()
		ctx, stop := context.WithCancel(sc.Context())
		var attackers sync.WaitGroup
		var rejected atomic.Int64
		for range 48 * min(kind, 1) {
			attackers.Go(func() {
				for due := time.Tick(48 * time.Second / 10_000); ctx.Err() == nil; <-due {
					floods[kind]()
					rejected.Add(1)
				}
			})
		}
		p99[kind] = append(p99[kind], must(load.Run(sc.Context(), good, c)).Ack.P99)
		stop()
		attackers.Wait()
		rejectionRate[kind] = append(rejectionRate[kind], float64(rejected.Load())/time.Since(begun).Seconds())
	}
	for kind, name := range []string{"without attackers", "with forged tokens", "with forged handshakes"} {
		fmt.Printf("p99 of a single publish %s: %.0f us; %.0f rejections per second\n",
			name, medianOf(p99[kind]), medianOf(rejectionRate[kind]))
	}
}

func measureStart(sc *scenario.Run, felixd string) {
	dirs := [2]string{sc.TempDir(), sc.TempDir()}
	var took [2][]time.Duration
	var rss [2][]float64
	for run := range 2*opts.runs + 2 {
		begun := time.Now()
		p := must(load.StartProcess(sc.Context(), load.ProcessConfig{Command: []string{felixd}, DataDir: dirs[run%2]}))
		f := adminTarget(p)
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
			post(f, "/v1/tenants/"+tenant+"/rbac/policies", publishRule("key:"+name, tenant+"/default/"+name), "")
		}
		must(0, p.Stop())
	}
	fmt.Printf("a start takes %v and %.0f MiB; with 10,000 rules, 10,000 keys and 1,000 tenants %v and %.0f MiB, "+
		"the first time %v and %.0f MiB\n",
		medianOf(took[0]), medianOf(rss[0]), medianOf(took[1]), medianOf(rss[1]), took[1][0], rss[1][0])
}
