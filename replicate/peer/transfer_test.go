package peer

import (
	"strings"
	"testing"
	"time"

	"felix/netio/memnet"
	"felix/replicate"
)

func TestLargeFrameOnSlowLink(t *testing.T) { memnet.Test(t, testLargeFrameOnSlowLink) }

func testLargeFrameOnSlowLink(t *testing.T) {
	a, b := connectedHosts(t)
	s, reports := a.NewSender(), &b.slowReports[replicate.ChannelConsensus]
	send := func(channel, bytes int) {
		s.Send(2, channel, nil, make([]byte, bytes))
		s.Flush()
	}
	s.KeepConnected(2)
	link := memnet.NewLink(t, memnet.Shape{BytesPerSecond: 100e6})
	for range 10 {
		send(replicate.ChannelConsensus, 1e6)
		receive(t, b.frames)
		<-time.After(100 * time.Millisecond)
	}
	if reports.Load() != 0 || connOf(s, replicate.ChannelBypass) == nil {
		t.Fatalf("a fast link has caused %d reports, or the bypass is not connected", reports.Load())
	}

	slow := memnet.Shape{BytesPerSecond: 125e3}
	link.Set(slow)
	send(replicate.ChannelConsensus, 2e6)
	<-time.After(5 * time.Second)
	send(replicate.ChannelBypass, 1)
	if got := len(receive(t, b.frames)); got != 1 || reports.Load() < 10 {
		t.Errorf("the first frame has %d bytes, and follows %d reports", got, reports.Load())
	}
	link.Set(memnet.Shape{BlackHole: true})
	<-time.After(time.Second)
	reports.Store(0)
	<-time.After(2 * time.Second)
	if reports.Load() != 0 {
		t.Error("a silent link is reported as making progress")
	}
	link.Set(slow)
	if got := len(receive(t, b.frames)); got != 2e6 || a.failures.Load() != 0 {
		t.Errorf("received %d bytes after %d failures", got, a.failures.Load())
	}
}

func TestJoinOnSlowLink(t *testing.T) { memnet.Test(t, testJoinOnSlowLink) }

func testJoinOnSlowLink(t *testing.T) {
	member, joiner := newHost(t, 1, newCA("test"), nil), newHost(t, 0, Authority{}, nil)
	member.joinPadding = strings.Repeat("x", 3e6)
	memnet.NewLink(t, memnet.Shape{BytesPerSecond: 30e3})
	start := time.Now()
	_, err := joiner.Join(t.Context(), JoinToken{member.hello.Addr, "ticket", []byte("secret"), ""}, 42, new(string))
	if took := time.Since(start); err != nil || took < 2*joinTimeout {
		t.Errorf("the join ended after %v with %v", took, err)
	}
}
