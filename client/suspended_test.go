package client

import (
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"felix/broker"
	"felix/broker/brokertest"
	"felix/netio/memnet"
)

// A suspendedClient has a link to its broker that can stop all traffic, as if its process were suspended.
type suspendedClient struct {
	*Client
	broker  *broker.Broker
	direct  *Client // has the same name, and does not use the link
	logPath string
	suspend func()
}

func newSuspendedClient(t *testing.T, transport Transport) *suspendedClient {
	log, err := os.Create(filepath.Join(t.TempDir(), "log"))
	check(t, err)
	t.Cleanup(func() { log.Close() })
	b, err := brokertest.Start(within(t), broker.Config{Cores: 1, Logger: slog.New(slog.NewTextHandler(log, nil))})
	check(t, err)
	t.Cleanup(func() { b.Close() })
	check(t, b.CreateStream(within(t), broker.StreamConfig{Name: "orders", Shards: 1, Durable: true, MaxLag: time.Second}))
	dial := func(addr string, transport Transport) *Client {
		c, err := Dial(within(t), addr, WithCAFile(b.CAFile()), WithTransport(transport), WithName("billing"))
		check(t, err)
		t.Cleanup(func() { c.Close() })
		return c
	}
	s := &suspendedClient{broker: b, logPath: log.Name(), direct: dial(b.Addr().String(), TCP)}
	if transport == QUIC {
		l := newLink(t, b.Addr().String())
		s.Client = dial(l.addr, QUIC)
		s.suspend = func() { l.set(faultDrop) }
		return s
	}
	l := newTCPLink(t, b.Addr().String(), "127.0.0.1:0")
	s.Client = dial(l.addr, TCP)
	s.suspend = func() { t.Cleanup(l.pause()) }
	return s
}

func TestBrokerLogsSuspendedReaders(t *testing.T) {
	t.Parallel()
	readers := map[string]func(*testing.T, *Client){
		"stream default/default/orders": func(t *testing.T, c *Client) {
			_, err := c.Subscribe(memnet.Context(t), "orders")
			check(t, err)
		},
		"cache default/default/prices": func(t *testing.T, c *Client) {
			check(t, c.Cache("prices").Put(within(t), "k", nil, 0))
			go c.Cache("prices").Watch(t.Context(), WatchOptions{})(func(Change, error) bool { return true })
		},
		"group workers": func(t *testing.T, c *Client) {
			g, err := c.Group("orders", "workers")
			check(t, err)
			t.Cleanup(func() { g.Close() })
			go g.Messages(t.Context())(func(Claim, error) bool { return true })
		},
	}
	for _, transport := range []Transport{TCP, QUIC} {
		for source, read := range readers {
			memnet.Run(t, transport.String()+"/"+source, func(t *testing.T) {
				s := newSuspendedClient(t, transport)
				read(t, s.Client)
				memnet.Advance(time.Second)
				s.suspend()
				memnet.Advance(20 * time.Second)
				log, err := os.ReadFile(s.logPath)
				check(t, err)
				if strings.Count(string(log), "stopped responding") != 1 || !strings.Contains(string(log), "was reading "+source) {
					t.Errorf("the log does not report the client once:\n%s", log)
				}
			})
		}
	}
}

func TestLagProblemOutlivesASuspendedSubscriber(t *testing.T) {
	t.Parallel()
	endings := map[string]func(*testing.T, *suspendedClient){
		"it subscribes again": func(t *testing.T, s *suspendedClient) {
			_, err := s.direct.Subscribe(within(t), "orders")
			check(t, err)
		},
		"the stream is deleted": func(t *testing.T, s *suspendedClient) {
			check(t, s.direct.DeleteStream(within(t), "orders"))
		},
		"it never returns": func(*testing.T, *suspendedClient) { memnet.Advance(5 * time.Minute) },
	}
	for _, transport := range []Transport{TCP, QUIC} {
		for name, end := range endings {
			memnet.Run(t, transport.String()+"/"+name, func(t *testing.T) {
				s := newSuspendedClient(t, transport)
				lagProblem := func() string {
					for _, p := range s.broker.Problems() {
						if p.Code == "subscriber-lag" {
							return p.Description
						}
					}
					return ""
				}
				_, err := s.Subscribe(memnet.Context(t), "orders")
				check(t, err)
				memnet.Advance(10 * time.Second)
				s.suspend()
				for range 64 { // These records exceed the socket buffers.
					_, err := s.direct.Publish(within(t), "orders", make([]byte, 100_000))
					check(t, err)
				}
				memnet.Advance(30 * time.Second)
				if got := lagProblem(); !strings.Contains(got, "was disconnected") {
					t.Fatalf("the problem is %q, want a disconnected subscriber", got)
				}
				end(t, s)
				memnet.Advance(10 * time.Second)
				if got := lagProblem(); got != "" {
					t.Errorf("the problem %q is still open", got)
				}
			})
		}
	}
}

func TestRetentionProblemOutlivesASuspendedSubscriber(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testRetentionProblemOutlivesASuspendedSubscriber)
}

func testRetentionProblemOutlivesASuspendedSubscriber(t *testing.T) {
	s := newSuspendedClient(t, TCP)
	config := broker.StreamConfig{Name: "short", Shards: 1, Durable: true, MaxLag: time.Hour}
	config.Retention.MaxAge = 20 * time.Minute
	check(t, s.broker.CreateStream(within(t), config))
	wantProblem := func(after time.Duration, want string) {
		t.Helper()
		memnet.Advance(after)
		got := ""
		for _, p := range s.broker.Problems() {
			if p.Code == "retention-overrun" {
				got = p.Description
			}
		}
		if !strings.Contains(got, want) || want == "" && got != "" {
			t.Fatalf("the problem is %q, want %q", got, want)
		}
	}
	_, err := s.Subscribe(memnet.Context(t), "short")
	check(t, err)
	for range 300 { // These records exceed the buffers of the socket and of the subscription.
		_, err := s.direct.Publish(within(t), "short", make([]byte, 100_000))
		check(t, err)
	}
	wantProblem(30*time.Second, "before it loses records")
	s.suspend()
	wantProblem(time.Minute, "was disconnected")
	wantProblem(5*time.Minute, "")
}
