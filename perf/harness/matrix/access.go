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
	"syscall"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"

	"felix/client"
	"felix/perf/harness/internal/scenario"
	"felix/perf/load"
)

// This file measures the cost of access control.

type jsonObject = map[string]any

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
	f := p.FelixTarget()
	f.AdminTransport = &http.Transport{DialContext: func(context.Context, string, string) (net.Conn, error) {
		return net.Dial("unix", p.AdminSocket)
	}}
	return f
}

// postAndReadField sends a POST request and returns the named field of the response.
func postAndReadField(f load.Felix, path string, body jsonObject, field string) string {
	var response jsonObject
	json.Unmarshal(must(f.AdminRequest(context.Background(), "POST", path, body)), &response)
	return fmt.Sprint(response[field])
}

func newPublishRule(subject, on string) jsonObject {
	return jsonObject{"subject": subject, "action": "stream.publish", "object": "stream:" + on}
}

// newTargetWithToken creates an API key with the given number of rules, of which only the last allows
// publishing. It returns a target that authenticates as that key. Creating the first key makes the
// broker require tokens.
func newTargetWithToken(p *load.Process, name string, rules int) load.Felix {
	f, outside := adminTarget(p), p.FelixTarget()
	outside.Token = postAndReadField(f, defaultTenantPath+"/keys", jsonObject{"name": name}, "key")
	for i := range rules - 1 {
		postAndReadField(f, defaultTenantPath+"/rbac/policies",
			newPublishRule("key:"+name, fmt.Sprint("default/default/other", i)), "")
	}
	postAndReadField(f, defaultTenantPath+"/rbac/policies", newPublishRule("key:"+name, "default/*/*"), "")
	f.Token = postAndReadField(outside, defaultTenantPath+"/token/exchange", nil, "felix_token")
	return f
}

// measureAccessControlCost prints the costs of access control. The cost of publishing with
// a token is measured by measureBenchmarkCases.
func measureAccessControlCost(sc *scenario.Run) {
	for _, measure := range []func(*scenario.Run, *load.Process){measureTokenExchange, measureRevocationDelay,
		measureForgedTokenFlood} {
		sc.RunInSubscope(func(sc *scenario.Run) { measure(sc, sc.StartNode(load.ProcessConfig{}).Process()) })
	}
	measureStartupWithManyRules(sc)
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

func measureTokenExchange(sc *scenario.Run, p *load.Process) {
	const issuer = "https://id.invalid"
	defer http.DefaultClient.CloseIdleConnections()
	key, f := must(rsa.GenerateKey(rand.Reader, 2048)), newTargetWithToken(p, "shop", 1)
	signer := must(jose.NewSigner(jose.SigningKey{Algorithm: jose.RS256, Key: key}, nil))
	postAndReadField(f, defaultTenantPath+"/idp-issuers", jsonObject{"issuer": issuer, "audiences": []string{"felix"},
		"claim_mappings": jsonObject{"groups_claim": "groups"},
		"jwks":           jsonObject{"keys": []jose.JSONWebKey{{Key: key.Public()}}}}, "")
	postAndReadField(f, defaultTenantPath+"/rbac/policies", newPublishRule("group:"+issuer+"#staff", "default/*/*"), "")
	tokens := make([]string, 1000)
	for i := range tokens {
		tokens[i] = must(jwt.Signed(signer).Claims(jsonObject{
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
		scenario.Median(exchange), scenario.Median(bare), scenario.Median(write))
}

func measureRevocationDelay(sc *scenario.Run, p *load.Process) {
	var worst [2]time.Duration
	for run := range 2 * opts.runs {
		name := fmt.Sprint("shop", run)
		f := newTargetWithToken(p, name, 1)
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
		<-time.After(warmupDuration)
		revokedAt := time.Now()
		if run%2 == 0 {
			must(f.AdminRequest(sc.Context(), "DELETE", defaultTenantPath+"/rbac/policies",
				newPublishRule("key:"+name, "default/*/*")))
		} else {
			postAndReadField(f, defaultTenantPath+"/refresh-tokens/revoke", jsonObject{"principal_id": "key:" + name}, "")
		}
		publishers.Wait()
		worst[run%2] = max(worst[run%2], last.Load().Sub(revokedAt))
		c.Close()
	}
	fmt.Printf("under full load the last ack arrives at most %v after a rule is removed, %v after the key is denied\n",
		worst[0], worst[1])
}

// measureForgedTokenFlood measures publish latency while 48 attackers send up to 10,000 forged
// tokens per second in total: first over persistent connections to the admin listener, then with a
// new client handshake per token. The broker may process fewer.
func measureForgedTokenFlood(sc *scenario.Run, p *load.Process) {
	good, c := newTargetWithToken(p, "shop", 1), load.DefaultConfig(load.ScenarioPublish)
	c.Publishers, c.InFlightBatches, c.Duration, c.Warmup = 1, 1, opts.runDuration, warmupDuration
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
		p99[kind] = append(p99[kind], must(load.Run(sc.Context(), good, c)).AckLatency.P99)
		stop()
		attackers.Wait()
		rejectionRate[kind] = append(rejectionRate[kind], float64(rejected.Load())/time.Since(begun).Seconds())
	}
	for kind, name := range []string{"without attackers", "with forged tokens", "with forged handshakes"} {
		fmt.Printf("p99 of a single publish %s: %.0f us; %.0f rejections per second\n",
			name, scenario.Median(p99[kind]), scenario.Median(rejectionRate[kind]))
	}
}

func measureStartupWithManyRules(sc *scenario.Run) {
	nodes := [2]*scenario.Node{sc.NewNode(load.ProcessConfig{}), sc.NewNode(load.ProcessConfig{})}
	var took [2][]time.Duration
	var rss [2][]float64
	for run := range 2*opts.runs + 2 {
		begun := time.Now()
		n := nodes[run%2]
		n.Start()
		f := adminTarget(n.Process())
		if run > 1 {
			took[run%2] = append(took[run%2], time.Since(begun))
			rss[run%2] = append(rss[run%2], must(f.FetchCounters(sc.Context()))[load.RSSBytes]/(1<<20))
		}
		for i := 0; run == 1 && i < 10_000; i++ {
			tenant, name := fmt.Sprint("t", i/10), fmt.Sprint("k", i)
			if i%10 == 0 {
				postAndReadField(f, "/v1/tenants", jsonObject{"tenant_id": tenant}, "")
			}
			postAndReadField(f, "/v1/tenants/"+tenant+"/keys", jsonObject{"name": name}, "")
			postAndReadField(f, "/v1/tenants/"+tenant+"/rbac/policies", newPublishRule("key:"+name, tenant+"/default/"+name), "")
		}
		n.Stop(syscall.SIGTERM)
	}
	fmt.Printf("a start takes %v and %.0f MiB; with 10,000 rules, 10,000 keys and 1,000 tenants %v and %.0f MiB, "+
		"the first time %v and %.0f MiB\n",
		scenario.Median(took[0]), scenario.Median(rss[0]),
		scenario.Median(took[1]), scenario.Median(rss[1]), took[1][0], rss[1][0])
}
