package broker

import (
	"net/http"
	"sync"
	"testing"
	"time"

	"felix/broker/api"
	"felix/netio/memnet"
)

// Broker c forwards the requests to the leader a, which loses its peers. The requests start at intervals, so that
// the fault interrupts each of their steps.
func TestLoginsSurviveTheLossOfALeader(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testLoginsSurviveTheLossOfALeader)
}

func testLoginsSurviveTheLossOfALeader(t *testing.T) {
	const peerDelay = 5 * time.Millisecond
	f := newAbsenceTest(t)
	providerToken := f.providerToken("removed")
	logIn := func() (tokens api.Tokens, err error) {
		err = f.call("c", providerToken, http.MethodPost, exchangePath, nil, &tokens)
		return tokens, err
	}
	refresh := func(old api.Tokens) (tokens api.Tokens, err error) {
		err = f.call("c", "", http.MethodPost, refreshPath, api.RefreshRequest{RefreshToken: old.RefreshToken}, &tokens)
		return tokens, err
	}
	logins := make([]api.Tokens, 10)
	for i := range logins {
		var err error
		logins[i], err = logIn()
		f.must(err)
	}
	f.moveLeadersTo("a")
	nodes := f.brokers["a"].ClusterReport().Nodes
	for _, node := range nodes {
		memnet.NewLink(t, memnet.Shape{Delay: peerDelay}, node.PeerAddr)
	}

	var requests sync.WaitGroup
	for i, login := range logins {
		requests.Go(func() {
			tokens, err := logIn()
			if err == nil {
				_, err = refresh(tokens)
			}
			if err != nil {
				t.Errorf("login %d: %v", i, err)
			}
		})
		requests.Go(func() {
			first, err := refresh(login)
			if err != nil {
				t.Errorf("refresh %d: %v", i, err)
				return
			}
			// The broker's own retries must not use up the retry that the client is allowed.
			if second, err := refresh(login); err != nil || second.RefreshToken != first.RefreshToken {
				t.Errorf("the retry of refresh %d did not return the same refresh token: %v", i, err)
			}
		})
		memnet.Advance(peerDelay)
	}
	f.networks["a"].blocksAll.Store(true)
	f.networks["b"].blockedAddr.Store(nodes[0].PeerAddr)
	f.networks["c"].blockedAddr.Store(nodes[0].PeerAddr)
	requests.Wait()
}
