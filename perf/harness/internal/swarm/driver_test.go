package swarm

import (
	"cmp"
	"fmt"
	"io"
	"strings"
	"testing"

	"github.com/anishathalye/porcupine"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
)

// expectViolation fails the test unless err contains want. An empty want stands for no error.
func expectViolation(t *testing.T, name string, err error, want string) {
	t.Helper()
	if (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
		t.Errorf("%s: got the violation %v, want %q", name, err, want)
	}
}

func TestKafkaGroupDetectsViolations(t *testing.T) {
	consume := func(offset, floor int64) func(*kafkaGroup) error {
		return func(g *kafkaGroup) error { return g.checkPosition(&kgo.Record{Offset: offset}, floor) }
	}
	fetch := func(offsets ...int64) func(*kafkaGroup) error {
		return func(g *kafkaGroup) (err error) {
			for _, offset := range offsets {
				err = cmp.Or(err, g.checkFetched(g.committed.snapshot(), map[int32]int64{0: offset}))
			}
			return err
		}
	}
	// In each case, the group has consumed two records and committed one.
	for name, test := range map[string]struct {
		act  func(*kafkaGroup) error
		want string
	}{
		"redelivery of an uncommitted record": {consume(1, 1), ""},
		"redelivery of a committed record":    {consume(0, 1), "has returned"},
		"skipped record":                      {consume(3, 1), "has skipped"},
		"commit whose response was lost":      {fetch(1, 2), ""},
		"offset below an acknowledged commit": {fetch(0), "went back"},
		"offset below a fetched offset":       {fetch(2, 1), "went back"},
		"missing offset":                      {fetch(-1), "went back"},
		"invented offset":                     {fetch(3), "no member has reached"},
	} {
		g := new(kafkaGroup)
		g.consumed.raise(0, 2)
		g.committed.raise(0, 1)
		expectViolation(t, name, test.act(g), test.want)
	}
}

func TestOnlyOutagesAndRebalancesExcuseKafkaErrors(t *testing.T) {
	for err, want := range map[error]bool{
		io.EOF: true, kerr.RebalanceInProgress: true, kerr.NotCoordinator: true,
		kerr.OffsetOutOfRange: false, kerr.UnknownTopicOrPartition: false, &kgo.ErrDataLoss{}: false,
	} {
		if got := isKafkaOutage(fmt.Errorf("poll: %w", err)); got != want {
			t.Errorf("isKafkaOutage(%v) = %v", err, got)
		}
	}
}

func TestLeaseCheckerDetectsViolations(t *testing.T) {
	const running verdict = -1
	type delivery struct {
		offset   uint64
		isLeased bool
		result   verdict
	}
	for name, test := range map[string]struct {
		deliveries []delivery
		want       string
	}{
		"retry in order":          {[]delivery{{0, true, retryLater}, {0, true, succeed}, {1, true, succeed}}, ""},
		"failed job is overtaken": {[]delivery{{0, true, retryLater}, {1, true, succeed}}, "was complete"},
		"stale late delivery":     {[]delivery{{1, true, succeed}, {0, false, succeed}}, ""},
		"leased late delivery":    {[]delivery{{1, true, succeed}, {0, true, succeed}}, "is leased after"},
		"expired lease":           {[]delivery{{0, false, running}, {0, true, succeed}}, ""},
		"two leases":              {[]delivery{{0, true, running}, {0, true, succeed}}, "overlap"},
		"no success":              {[]delivery{{0, true, retryLater}}, "no handler has succeeded"},
	} {
		c := newLeaseChecker()
		var err error
		for _, d := range test.deliveries {
			job := &runningJob{at: position{0, d.offset}, isLeased: func() bool { return d.isLeased }}
			err = cmp.Or(err, c.begin(job))
			if d.result != running {
				c.end(job, d.result)
			}
		}
		expectViolation(t, name, cmp.Or(err, c.checkFinished(nil)), test.want)
	}
}

func TestStaleReadIsNotLinearizable(t *testing.T) {
	put := porcupine.Operation{Input: cacheCall{"key", "new"}, Call: 10, Return: 20}
	readOld := func(at int64) porcupine.Operation {
		return porcupine.Operation{Input: cacheCall{key: "key"}, Output: "", Call: at, Return: at + 1}
	}
	expectViolation(t, "during the put", checkLinearizable([]porcupine.Operation{put, readOld(15)}), "")
	expectViolation(t, "after the put", checkLinearizable([]porcupine.Operation{put, readOld(25)}), "not linearizable")
}
