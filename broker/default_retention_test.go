package broker

import (
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/broker/health"
	"felix/broker/internal/shard/inspect"
	"felix/client"
	"felix/netio/memnet"
)

func (f *lossTest) wantStored(when string, want uint64) {
	f.t.Helper()
	memnet.Advance(15 * time.Second)
	stream, err := f.brokers["a"].catalog.Streams.Get(DefaultName, DefaultName, "jobs")
	f.must(err)
	contents, err := inspect.Contents(f.ctx, stream.Shards()[0])
	f.must(err)
	if contents.RecordCount != want {
		f.t.Fatalf("%s, the stream has %d records, want %d", when, contents.RecordCount, want)
	}
}

// restartWithDefault restarts all brokers with another default retention.
func (f *lossTest) restartWithDefault(retention Retention, names []string) {
	for _, name := range names {
		f.stop(name)
		f.configs[name].Log.Retention = retention
		f.must(f.start(name))
		memnet.Advance(2 * time.Second)
	}
}

func TestLowerDefaultRetentionNeedsConfirmationAfterRestart(t *testing.T) {
	for name, names := range map[string][]string{"standalone": {"a"}, "cluster": {"a", "b", "c"}} {
		memnet.Run(t, name, func(t *testing.T) {
			f := newLossTest(t, client.GroupSettings{}, names...)
			f.ctx = memnet.Context(t)
			isReported := func() bool {
				return slices.ContainsFunc(f.brokers["a"].Problems(), func(p Problem) bool {
					return p.Code == health.ConfigNotApplied &&
						strings.Contains(p.Description, "20 records; 20 are unread or unfinished") &&
						strings.Contains(p.Description, "(default/default/jobs: 20)")
				})
			}
			f.publish(20)
			f.restartWithDefault(Retention{MaxAge: time.Second}, names)
			f.wantStored("after the change", 20)
			f.restartWithDefault(Retention{MaxAge: time.Second}, names)
			f.wantStored("after another restart", 20)
			if !isReported() {
				t.Errorf("the problems are %+v", f.brokers["a"].Problems())
			}
			f.request(http.MethodPost, resumeRetentionRoute, nil)
			f.wantStored("after the confirmation", 0)
			if isReported() {
				t.Error("the problem remains after the confirmation")
			}

			f.restartWithDefault(Retention{MaxAge: time.Second}, names)
			f.client = f.dial("a")
			f.publish(20)
			f.wantStored("after a restart without a change", 0)

			f.restartWithDefault(Retention{}, names)
			f.client = f.dial("a")
			f.publish(20)
			f.restartWithDefault(Retention{MaxAge: time.Second}, names)
			f.wantStored("after the limit was removed and set again", 20)
		})
	}
}

func TestLowerDefaultRetentionNeedsConfirmationAfterReload(t *testing.T) {
	t.Parallel()
	config := &Config{Cores: 1}
	b := mustStart(t, withSource(config))
	roundTrip(t, b, "jobs", "x")
	stream, err := b.catalog.Streams.Get(DefaultName, DefaultName, "jobs")
	if err != nil {
		t.Fatal(err)
	}
	for _, step := range []struct {
		configured, effective time.Duration
		note                  string
	}{
		{time.Hour, time.Hour, ""}, {time.Second, time.Hour, "1 record"}, {2 * time.Hour, 2 * time.Hour, ""},
	} {
		config.Log.Retention.MaxAge = step.configured
		result, err := b.Reload()
		notes, effective := strings.Join(result.Notes, "\n"), stream.Shards()[0].Retention().MaxAge
		if err != nil || effective != step.effective || !strings.Contains(notes, step.note) ||
			(notes == "") != (step.note == "") {
			t.Errorf("with a default of %v, the limit is %v: %q, %v", step.configured, effective, notes, err)
		}
	}
}
