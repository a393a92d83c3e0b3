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
	"felix/perf/harness/internal/results"
	"felix/perf/harness/internal/scenario"
	"felix/perf/load"
)

// This file measures the cost of access control.

type jsonObject = map[string]any

const defaultTenantPath = "/v1/tenants/default"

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

// measureAccessControl reports the costs of access control. The cost of publishing with
// a token is measured by measureCells.
func measureAccessControl(r run) {
	for _, measure := range []func(run, *load.Process){measureTokenExchange, measureRevocationDelay,
		measureForgedTokenFlood} {
		r.inSubscope(func(r run) { measure(r, r.StartNode(load.ProcessConfig{}).Process()) })
	}
	measureStartupWithManyRules(r)
}

// timeRequest returns the duration of an HTTP request. Connections are reused between calls.
func timeRequest(r run, method, url, token string) time.Duration {
	request := must(http.NewRequest(method, url, nil))
	request.Header.Set("Authorization", "Bearer "+token)
	begun := time.Now()
	response := must(http.DefaultClient.Do(request))
	defer response.Body.Close()
	if text, _ := io.ReadAll(response.Body); response.StatusCode != http.StatusOK {
		r.Fatalf("%s: %s", url, text)
	}
	return time.Since(begun)
}

func measureTokenExchange(r run, p *load.Process) {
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
	c := must(f.Dial(r.Context()))
	defer c.Close()
	var exchange, bare, write []time.Duration
	for _, token := range tokens {
		exchange = append(exchange, timeRequest(r, "POST", "http://"+p.Admin+defaultTenantPath+"/token/exchange", token))
		bare = append(bare, timeRequest(r, "GET", "http://"+p.Admin+"/live", ""))
		begun := time.Now()
		must(c.Publish(r.Context(), "orders", make([]byte, 256)))
		write = append(write, time.Since(begun))
	}
	r.report("exchange of a new token", "%v; an empty request takes %v, and a durable publish %v",
		scenario.Median(exchange), scenario.Median(bare), scenario.Median(write))
}

func measureRevocationDelay(r run, p *load.Process) {
	var worst [2]time.Duration
	for round := range 2 * r.runs {
		name := fmt.Sprint("shop", round)
		f := newTargetWithToken(p, name, 1)
		c := must(f.Dial(r.Context()))
		var last atomic.Pointer[time.Time]
		var publishers sync.WaitGroup
		for range 256 {
			publishers.Go(func() {
				for batch := slices.Repeat([][]byte{make([]byte, 256)}, 16); ; last.Store(new(time.Now())) {
					if _, err := c.PublishBatch(r.Context(), "orders", client.Records(batch...)); err != nil {
						return
					}
				}
			})
		}
		<-time.After(warmupDuration)
		revokedAt := time.Now()
		if round%2 == 0 {
			must(f.AdminRequest(r.Context(), "DELETE", defaultTenantPath+"/rbac/policies",
				newPublishRule("key:"+name, "default/*/*")))
		} else {
			postAndReadField(f, defaultTenantPath+"/refresh-tokens/revoke", jsonObject{"principal_id": "key:" + name}, "")
		}
		publishers.Wait()
		worst[round%2] = max(worst[round%2], last.Load().Sub(revokedAt))
		c.Close()
	}
	r.report("last ack under full load", "at most %v after a rule is removed, %v after the key is denied",
		worst[0], worst[1])
}

// measureForgedTokenFlood measures publish latency while 48 attackers send up to 10,000 forged
// tokens per second in total: first over persistent connections to the admin listener, then with a
// new client handshake per token. The broker may process fewer.
func measureForgedTokenFlood(r run, p *load.Process) {
	good, c := newTargetWithToken(p, "shop", 1), load.DefaultConfig(load.ScenarioPublish)
	c.Publishers, c.InFlightBatches, c.Duration, c.Warmup = 1, 1, r.duration, warmupDuration
	attacker, cut := good, strings.LastIndexByte(good.Token, '.')+1
	attacker.Token, attacker.Transport = good.Token[:cut]+"forged"+good.Token[cut+6:], client.TCP
	web := &http.Transport{MaxIdleConnsPerHost: 48}
	defer web.CloseIdleConnections()
	sendToken := func() {
		request := must(http.NewRequest("GET", "http://"+p.Admin+"/v1/whoami", nil))
		request.Header.Set("Authorization", "Bearer "+attacker.Token)
		response := must(web.RoundTrip(request))
		io.Copy(io.Discard, response.Body)
		response.Body.Close()
	}
	during := func(attackerCount int, attack func()) func() results.Values {
		return func() results.Values {
			begun := time.Now()
			ctx, stop := context.WithCancel(r.Context())
			var attackers sync.WaitGroup
			var rejected atomic.Int64
			for range attackerCount {
				attackers.Go(func() {
					for due := time.Tick(48 * time.Second / 10_000); ctx.Err() == nil; <-due {
						attack()
						rejected.Add(1)
					}
				})
			}
			p99 := must(load.Run(r.Context(), good, c)).AckLatency.P99
			stop()
			attackers.Wait()
			rate := float64(rejected.Load()) / time.Since(begun).Seconds()
			return results.Values{results.P99Micros: p99, results.OfferedPerSec: rate}
		}
	}
	medians := r.alternate("forged tokens",
		during(0, nil), during(48, sendToken), during(48, func() { attacker.Dial(r.Context()) }))
	for i, name := range []string{"without attackers", "with forged tokens", "with forged handshakes"} {
		r.report("a single publish "+name, "p99 %.0f µs; %.0f rejections per second",
			medians[i][results.P99Micros], medians[i][results.OfferedPerSec])
	}
}

func measureStartupWithManyRules(r run) {
	empty, full := r.NewNode(load.ProcessConfig{}), r.StartNode(load.ProcessConfig{})
	f := adminTarget(full.Process())
	for i := range 10_000 {
		tenant, name := fmt.Sprint("t", i/10), fmt.Sprint("k", i)
		if i%10 == 0 {
			postAndReadField(f, "/v1/tenants", jsonObject{"tenant_id": tenant}, "")
		}
		postAndReadField(f, "/v1/tenants/"+tenant+"/keys", jsonObject{"name": name}, "")
		postAndReadField(f, "/v1/tenants/"+tenant+"/rbac/policies", newPublishRule("key:"+name, tenant+"/default/"+name), "")
	}
	full.Stop(syscall.SIGTERM)
	start := func(n *scenario.Node) results.Values {
		begun := time.Now()
		n.Start()
		defer n.Stop(syscall.SIGTERM)
		seconds := time.Since(begun).Seconds()
		rss := must(adminTarget(n.Process()).FetchCounters(r.Context()))[load.RSSBytes]
		return results.Values{results.Seconds: seconds, results.PeakRSSMiB: rss / (1 << 20)}
	}
	report := func(subject string, v results.Values) {
		r.report(subject, "%.0f ms and %.0f MiB", 1e3*v[results.Seconds], v[results.PeakRSSMiB])
	}
	report("first start with 10,000 rules, 10,000 keys and 1,000 tenants", start(full))
	medians := r.alternate("start",
		func() results.Values { return start(full) },
		func() results.Values { return start(empty) })
	report("later starts with them", medians[0])
	report("start without them", medians[1])
}
