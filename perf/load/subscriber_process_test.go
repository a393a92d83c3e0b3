package load

import (
	"context"
	"errors"
	"io"
	"os"
	"strings"
	"testing"
	"time"

	"felix/broker"
	"felix/broker/unstable"
)

// dyingSubscriberArg marks the test binary as the child of TestSubscriberProcessDies.
const dyingSubscriberArg = "dying-subscriber"

// A responseLimiter fails after a number of writes.
type responseLimiter struct {
	io.Writer
	remaining int
}

func (l *responseLimiter) Write(p []byte) (int, error) {
	if l.remaining == 0 {
		return 0, errors.New("no more responses")
	}
	l.remaining--
	return l.Writer.Write(p)
}

// TestSubscriberProcessDies ends the subscriber process during a run, which must make the run
// invalid. The run also checks that each publisher has its own connection.
func TestSubscriberProcessDies(t *testing.T) {
	if os.Args[len(os.Args)-1] == dyingSubscriberArg {
		_ = ServeSubscribers(context.Background(), os.Stdin, &responseLimiter{os.Stdout, 4})
		os.Exit(1)
	}
	server, err := broker.Start(t.Context(), broker.Config{Admin: "127.0.0.1:0"})
	if err != nil {
		t.Fatal(err)
	}
	defer server.Close()
	target := Felix{Addr: server.Addr().String(), AdminAddr: server.AdminAddr().String(), CAFile: server.CAFile()}
	c := DefaultConfig(ScenarioFanOut)
	c.Publishers, c.ConnectionPerPublisher, c.Subscribers = 5, true, 1
	c.RecordsPerSec, c.BatchRecords, c.Warmup, c.Duration = 1000, 1, 0, 50*time.Millisecond
	c.SubscriberCommand = []string{os.Args[0], "-test.run=^TestSubscriberProcessDies$", dyingSubscriberArg}
	connections := 0
	c.OnProgress = func(Progress) { connections = int(unstable.ReadStats(server).Connections) }
	report, err := Run(t.Context(), target, c)
	if err != nil {
		t.Fatal(err)
	}
	if reasons := strings.Join(report.Runs[0].InvalidReasons, "; "); !strings.Contains(reasons, "the subscriber process failed") {
		t.Errorf("the reasons for an invalid run are %q", reasons)
	}
	if connections < c.Publishers {
		t.Errorf("%d publishers used %d connections", c.Publishers, connections)
	}
}
