package purge

import (
	"context"
	"errors"
	"log/slog"
	"maps"
	"reflect"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"felix/broker/api"
	"felix/broker/internal/shard/route"
	"felix/broker/internal/shard/route/routetest"
)

// A fakeBroker is a member of a cluster whose requests are function calls.
type fakeBroker struct {
	*Manager
	cluster       map[string]*fakeBroker
	committed     LaneIndexes
	coverage      LaneCoverage
	changelogsErr error
	unreachable   bool
	gate          chan struct{} // if not nil, step 2 waits until it is closed

	mu             sync.Mutex
	keyCalls       []uint64
	changelogCalls int
	laneCalls      []LaneIndexes
}

func newCluster(t *testing.T) (a, b, c *fakeBroker) {
	cluster := map[string]*fakeBroker{}
	for _, name := range []string{"a", "b", "c"} {
		f := &fakeBroker{cluster: cluster}
		f.Manager = New(Config{
			Name: name, Broker: f, Now: time.Now, Logger: slog.New(slog.DiscardHandler),
			PauseBalancer: func(context.Context) func() { return func() {} },
		})
		t.Cleanup(f.Close)
		cluster[name] = f
	}
	return cluster["a"], cluster["b"], cluster["c"]
}

func (f *fakeBroker) Members() []string       { return slices.Sorted(maps.Keys(f.cluster)) }
func (f *fakeBroker) CatalogRevision() uint64 { return 1 }

func (f *fakeBroker) UsageOf(_ context.Context, member string) (api.BrokerStorage, error) {
	if f.cluster[member].unreachable {
		return api.BrokerStorage{}, errors.New("not connected")
	}
	return f.cluster[member].Usage()
}

func (f *fakeBroker) PollStep(ctx context.Context, member string, step Step) (StepResult, error) {
	if f.cluster[member].unreachable {
		return StepResult{}, errors.New("not connected")
	}
	return f.cluster[member].serveStep(ctx, step)
}

func (f *fakeBroker) Usage() (api.BrokerStorage, error) {
	return api.BrokerStorage{Total: api.StorageUsage{DiskBytes: 10}}, nil
}

func (f *fakeBroker) CompactKeys(_ context.Context, step Step) (LaneCoverage, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.keyCalls = append(f.keyCalls, step.StreamID)
	return f.coverage, nil
}

func (f *fakeBroker) RewriteChangelogs(ctx context.Context, _ uint64) (LaneIndexes, error) {
	f.mu.Lock()
	f.changelogCalls++
	f.mu.Unlock()
	if f.gate != nil {
		select {
		case <-f.gate:
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
	return f.committed, f.changelogsErr
}

func (f *fakeBroker) DefragmentLanes(_ context.Context, committed LaneIndexes) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.laneCalls = append(f.laneCalls, committed)
	return nil
}

// purge starts a purge, and returns when nothing can proceed any further.
func (f *fakeBroker) purge(t *testing.T) {
	t.Helper()
	f.purgeStream(t, AllStreams)
}

func (f *fakeBroker) purgeStream(t *testing.T, streamID uint64) {
	t.Helper()
	if err := f.Purge(streamID); err != nil {
		t.Fatal(err)
	}
	synctest.Wait()
}

func (f *fakeBroker) wantState(t *testing.T, state string) {
	t.Helper()
	synctest.Wait()
	if c := f.Report(t.Context()).Purge; c.State != state {
		t.Fatalf("purge is %+v, want state %s", c, state)
	}
}

func TestLanesAreDefragmentedAfterTheChangelogsOfAllBrokers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, b, c := newCluster(t)
		a.committed = LaneIndexes{0: 9, 1: 2}
		b.committed = LaneIndexes{0: 5, 1: 7}
		b.gate = make(chan struct{})
		a.purge(t)
		<-time.After(10 * route.PollWait)
		a.wantState(t, api.PurgeChangelogs)
		close(b.gate)
		a.wantState(t, api.PurgeDone)
		for _, f := range []*fakeBroker{a, b, c} {
			if f.changelogCalls != 1 || !reflect.DeepEqual(f.laneCalls, []LaneIndexes{{0: 9, 1: 7}}) {
				t.Errorf("%s ran step 2 %d times, and step 3 with %v", f.config.Name, f.changelogCalls, f.laneCalls)
			}
		}
	})
}

func TestFailedBrokersAreReported(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, b, c := newCluster(t)
		b.changelogsErr = errors.New("disk full")
		c.unreachable = true
		a.purge(t)
		a.wantState(t, api.PurgeIncomplete)
		report := a.Report(t.Context())
		want := []api.BrokerPurge{
			{Name: "a", Done: true},
			{Name: "b", Error: "purge changelogs: disk full"},
			{Name: "c", Error: "purge keys: not connected"},
		}
		if !slices.Equal(report.Purge.Brokers, want) {
			t.Errorf("got %+v, want %+v", report.Purge.Brokers, want)
		}
		if len(b.laneCalls) != 1 {
			t.Errorf("b defragmented its lanes %d times, want 1", len(b.laneCalls))
		}
		if report.Total.DiskBytes != 20 || report.Brokers[2].Error != "not connected" {
			t.Errorf("report: %+v", report)
		}
	})
}

func TestRepeatedRequestStartsAgain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, b, c := newCluster(t)
		b.gate = make(chan struct{})
		a.purge(t)
		a.purge(t)
		c.purge(t) // another initiator does not disturb a
		close(b.gate)
		a.wantState(t, api.PurgeDone)
		c.wantState(t, api.PurgeDone)
		if b.changelogCalls != 3 || len(b.laneCalls) != 2 {
			t.Errorf("b ran step 2 %d times and step 3 %d times, want 3 and 2", b.changelogCalls, len(b.laneCalls))
		}
	})
}

func TestStoppingBrokerFailsItsStep(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, b, _ := newCluster(t)
		b.gate = make(chan struct{})
		a.purge(t)
		b.Close()
		a.wantState(t, api.PurgeIncomplete)
		if err := b.Purge(AllStreams); !errors.Is(err, errStopping) {
			t.Errorf("Purge after Close: %v", err)
		}
	})
}

func TestCallFormats(t *testing.T) {
	routetest.CheckCall(t, &usageMethod)
	routetest.CheckCall(t, &stepMethod)
}
