package peer

import (
	"fmt"
	"testing"
	"time"

	"felix/core/await"
	"felix/netio/tcp"
	"felix/replicate"
)

// connOf returns the current connection of a sender's channel to node 2, or nil.
func connOf(s Sender, channel int) *tcp.Conn {
	k := s.(*coreSender).linkTo(2, channel)
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.conn
}

// eventually polls a condition until it holds, and ends the test at the timeout.
var eventually = await.Poller{Interval: time.Millisecond, Timeout: testTimeout}.Until

func connectedHosts(t *testing.T) (a, b *testHost) {
	ca := newCA("test")
	a, b = newHost(t, 1, ca, nil), newHost(t, 2, ca, nil)
	a.connectTo(b)
	return a, b
}

// sendInOrder sends numbered frames and checks that they arrive in order.
func sendInOrder(t *testing.T, s Sender, channel int, to *testHost) {
	t.Helper()
	const count = 20
	for i := range count {
		if !s.Send(2, channel, fmt.Append(nil, i)) {
			t.Fatalf("Send of frame %d failed", i)
		}
		s.Flush()
	}
	for i := range count {
		if got := string(receive(t, to.frames)); got != fmt.Sprint(i) {
			t.Fatalf("frame %d is %q", i, got)
		}
	}
}

func TestCoresUseSeparateConnections(t *testing.T) {
	a, b := connectedHosts(t)
	first, second := a.NewSender(), a.NewSender()
	conns := map[*tcp.Conn]bool{}
	for _, s := range []Sender{first, second} {
		for _, channel := range []int{replicate.ChannelConsensus, replicate.ChannelForward} {
			if connOf(s, channel) != nil {
				t.Error("a connection was opened before its first use")
			}
			sendInOrder(t, s, channel, b)
			conns[connOf(s, channel)] = true
		}
	}
	if len(conns) != 4 {
		t.Errorf("two cores with two channels use %d connections", len(conns))
	}
	// A core sends while the locks of the mesh, the shared link and the other core are held.
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, k := range []*link{a.remoteNode(2).consensus, first.(*coreSender).linkTo(2, replicate.ChannelConsensus)} {
		k.mu.Lock()
		defer k.mu.Unlock()
	}
	sendInOrder(t, second, replicate.ChannelConsensus, b)
}

func TestCoreSendFailsWhileNodeIsUnreachable(t *testing.T) {
	if newHost(t, 1, newCA("test"), nil).NewSender().Send(2, replicate.ChannelForward, []byte("early")) {
		t.Error("Send succeeded without a shared connection")
	}
}

func TestIdleCoreConnectionClosesWithoutLoss(t *testing.T) {
	a, b := connectedHosts(t)
	a.coreLinkIdleTimeout = 2 * time.Millisecond
	s := a.NewSender()
	for range 5 {
		sendInOrder(t, s, replicate.ChannelForward, b)
		eventually(t, "the connection is closed", func() bool { return connOf(s, replicate.ChannelForward) == nil })
	}
	if n := a.failures.Load() + b.failures.Load(); n != 0 {
		t.Errorf("OnDisconnect was called %d times", n)
	}
}

func TestFailedCoreConnectionIsReportedBeforeLaterFrames(t *testing.T) {
	const channel = replicate.ChannelConsensus
	a, b := connectedHosts(t)
	s := a.NewSender()
	s.KeepConnected(2)
	eventually(t, "the connection is open", func() bool { return connOf(s, channel) != nil })
	connOf(s, channel).Close()
	eventually(t, "the failure is noticed", func() bool { return connOf(s, channel) == nil })
	eventually(t, "Send succeeds", func() bool { return s.Send(2, channel, []byte("later")) })
	if a.failures.Load() == 0 || len(a.died) > 0 {
		t.Errorf("%d failures and %d exits were reported", a.failures.Load(), len(a.died))
	}
	s.Flush()
	if got := receive(t, b.frames); string(got) != "later" {
		t.Errorf("received %q", got)
	}
}

func TestCoresShareTheQueueLimitAndTheDialLimit(t *testing.T) {
	a, _ := connectedHosts(t)
	remote := a.remoteNode(2)
	// While the turns to dial are taken, all frames stay queued.
	for range maxCoreDials {
		remote.coreDials <- struct{}{}
	}
	const cores = 4
	part, accepted := make([]byte, 1<<20), 0
	for range cores {
		s := a.NewSender()
		if !s.Send(2, replicate.ChannelForward, []byte("small")) {
			t.Error("the backlog of other cores blocks a small frame")
		}
		for accepted < 1000 && s.Send(2, replicate.ChannelForward, nil, part) {
			accepted++
		}
	}
	if limit := maxQueuedBytes/len(part) + cores; accepted > limit {
		t.Errorf("%d frames of 1 MiB were queued, want at most %d", accepted, limit)
	}
	// The dials fail, which discards the frames.
	a.peerAddr.Store(nil)
	for range maxCoreDials {
		<-remote.coreDials
	}
	eventually(t, "every loss is reported", func() bool { return a.failures.Load() == cores })
	if n := remote.coreBacklogs[replicate.ChannelForward].Load(); n != 0 {
		t.Errorf("%d bytes still count as queued", n)
	}
}
