package broker

import (
	"math/rand/v2"
	"net/http"
	"sync"
	"testing"
	"time"

	"felix/broker/api"
	"felix/broker/internal/base/model"
	"felix/broker/internal/cache"
	"felix/broker/internal/catalog"
	"felix/broker/internal/shard/dedup"
	"felix/netio/memnet"
)

const loginPeerDelay = 5 * time.Millisecond

// A loginTest sends its requests to broker c, which forwards them to the leader a.
type loginTest struct {
	*absenceTest
	nodes  []api.NodeReport
	logins []api.Tokens
}

func newLoginTest(t *testing.T) *loginTest {
	f := &loginTest{absenceTest: newAbsenceTest(t)}
	for range 10 {
		tokens, err := f.logIn()
		f.must(err)
		f.logins = append(f.logins, tokens)
	}
	f.moveLeadersTo("a")
	f.nodes = f.brokers["a"].ClusterReport().Nodes
	for _, node := range f.nodes {
		memnet.NewLink(t, memnet.Shape{Delay: loginPeerDelay}, node.PeerAddr)
	}
	return f
}

func (f *loginTest) logIn() (tokens api.Tokens, err error) {
	err = f.call("c", f.providerToken("removed"), http.MethodPost, exchangePath, nil, &tokens)
	return tokens, err
}

func (f *loginTest) refresh(old api.Tokens) (tokens api.Tokens, err error) {
	err = f.call("c", "", http.MethodPost, refreshPath, api.RefreshRequest{RefreshToken: old.RefreshToken}, &tokens)
	return tokens, err
}

// evictProducers makes the cache of refresh tokens forget the producers of all earlier writes.
func (f *loginTest) evictProducers() {
	leader := f.brokers["a"]
	config := model.StreamConfig{Name: catalog.RefreshTokenCache, Kind: model.KindCache}
	sh, err := leader.catalog.InternalShard(f.t.Context(), config)
	f.must(err)
	const writers = 64
	var writes sync.WaitGroup
	for range writers {
		writes.Go(func() {
			for range dedup.DefaultMaxPerTable / writers {
				put := &cache.Request{Shard: sh, Op: cache.PutValue, Key: []byte("other")}
				put.Idempotent = true
				put.ProducerID = rand.Uint64()
				if err := leader.service.DoCache(f.t.Context(), put); err != nil || put.Outcome != model.Succeeded {
					f.t.Errorf("write of another producer: %v, %v", put.Outcome, err)
				}
			}
		})
	}
	writes.Wait()
}

// The leader loses its peers. The requests start at intervals, so that the fault interrupts each of their steps.
func TestLoginsSurviveTheLossOfALeader(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testLoginsSurviveTheLossOfALeader)
}

func testLoginsSurviveTheLossOfALeader(t *testing.T) {
	f := newLoginTest(t)
	var requests sync.WaitGroup
	for i, login := range f.logins {
		requests.Go(func() {
			tokens, err := f.logIn()
			if err == nil {
				_, err = f.refresh(tokens)
			}
			if err != nil {
				t.Errorf("login %d: %v", i, err)
			}
		})
		requests.Go(func() {
			first, err := f.refresh(login)
			if err != nil {
				t.Errorf("refresh %d: %v", i, err)
				return
			}
			// The broker's own retries must not use up the retry that the client is allowed.
			if second, err := f.refresh(login); err != nil || second.RefreshToken != first.RefreshToken {
				t.Errorf("the retry of refresh %d did not return the same refresh token: %v", i, err)
			}
		})
		memnet.Advance(loginPeerDelay)
	}
	f.networks["a"].blocksAll.Store(true)
	f.networks["b"].blockedAddr.Store(f.nodes[0].PeerAddr)
	f.networks["c"].blockedAddr.Store(f.nodes[0].PeerAddr)
	requests.Wait()
}

// The leader's responses are lost for so many writes that it no longer recognizes a repeated one.
func TestRepeatedWriteOfARefreshTokenIsNoReplay(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testRepeatedWriteOfARefreshTokenIsNoReplay)
}

func testRepeatedWriteOfARefreshTokenIsNoReplay(t *testing.T) {
	f := newLoginTest(t)
	successors := make([]api.Tokens, len(f.logins))
	for i, login := range f.logins {
		var err error
		successors[i], err = f.refresh(login)
		f.must(err)
	}
	var requests sync.WaitGroup
	for i, login := range f.logins {
		requests.Go(func() {
			if tokens, err := f.refresh(login); err != nil || tokens.RefreshToken != successors[i].RefreshToken {
				t.Errorf("the retry of refresh %d did not return the same refresh token: %v", i, err)
			}
		})
		memnet.Advance(loginPeerDelay)
	}
	f.networks["a"].blockedAddr.Store(f.nodes[2].PeerAddr)
	f.evictProducers()
	// The fault lasts until broker c has given up its connection, and ends well before route.LeaderWaitTimeout.
	memnet.Advance(800 * time.Millisecond)
	f.networks["a"].blockedAddr.Store("")
	requests.Wait()
}
