package queue

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/txn"
	"felix/broker/internal/cluster/mover/movetest"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/shardtest"
	"felix/core"
	"felix/core/golden"
	"felix/wal"
	"felix/wal/record"
)

// transaction returns the only transaction of a producer.
func transaction(producer uint64) txn.Transaction {
	return txn.Transaction{
		Key: txn.Key{Name: fmt.Sprint("worker-", producer), IsNative: true},
		ID:  txn.ID{Producer: txn.Producer{ID: producer}, Number: 1},
	}
}

// A fakeCoordinator reports every result of transaction as open, unless onEnlist fails.
type fakeCoordinator struct {
	txn.Coordinator
	onEnlist func() error
}

func (c *fakeCoordinator) Enlist(_ context.Context, e txn.Enlistment) (_ txn.ID, err error) {
	if c.onEnlist != nil {
		err = c.onEnlist()
	}
	return transaction(e.Producer.ID).ID, err
}

// A transactor is the claims of one shard.
type transactor struct {
	fakeCoordinator
	t      testing.TB
	s      *shard.Shard
	claims *Claims
}

func newTransactor(t testing.TB, s *shard.Shard) *transactor {
	p := &transactor{t: t, s: s}
	p.claims = NewClaims(ClaimsConfig{
		Hosts: []*shard.Host{s.Host()}, Coordinator: p,
		FindShard: func(context.Context, txn.Participant) (*shard.Shard, error) { return s, nil },
	})
	return p
}

const claimHolder = 7

// claim leases the next record of a group to claimHolder.
func (p *transactor) claim(group string) ClaimRange {
	r := must(p.t, p.s, &Poll{
		Header: Header{Group: group}, MaxRecords: 1, MemberID: claimHolder, Prefetch: true, Wait: true,
	})
	r.Release()
	return ClaimRange{group, r.DeliveryID, r.Claims[0].From, r.Claims[0].To}
}

func (p *transactor) prepare(producer uint64, claims ...ClaimRange) error {
	return PrepareOffCore(p.t.Context(), p.s, transaction(producer), claims)
}

func (p *transactor) pin(producer uint64, claims ...ClaimRange) {
	p.t.Helper()
	shardtest.Check(p.t, "error of the prepare", p.prepare(producer, claims...), nil)
}

func (p *transactor) end(producer uint64, decision txn.Decision) {
	p.t.Helper()
	t := transaction(producer)
	err := p.claims.End(p.t.Context(), t.Key, Participant(p.s), txn.Marker{ID: t.ID, Decision: decision})
	shardtest.Check(p.t, "error of the marker", err, nil)
}

func (p *transactor) wantOpen(want string) {
	p.t.Helper()
	open, err := p.claims.ListOpen(p.t.Context())
	shardtest.Check(p.t, "error of the list", err, nil)
	var names []string
	for _, o := range open {
		names = append(names, o.Key.Name)
	}
	shardtest.Check(p.t, "open transactions", strings.Join(names, " "), want)
}

func (p *transactor) settle(op SettleOp, c ClaimRange) model.Outcome {
	r := &Settle{Header: Header{Group: c.Group}, Op: op, Offset: c.From, DeliveryID: c.DeliveryID}
	return doGroup(p.t, p.s, r).Outcome
}

func wantRejection(t *testing.T, err error, want model.Outcome) {
	t.Helper()
	if rejection, ok := errors.AsType[*PrepareError](err); !ok || rejection.Outcome != want {
		t.Errorf("got %v, want %v", err, want)
	}
}

func TestOnlyTheMarkerEndsAPinnedClaim(t *testing.T) {
	for decision, next := range map[txn.Decision]string{txn.Commit: "1", txn.Abort: "0"} {
		a := newAdmissionTest(t, Limits{}, byKey)
		a.add(0, "a", "a")
		p := newTransactor(t, a.s)
		c := p.claim("g")
		p.pin(1, c, c)
		for _, op := range []SettleOp{Ack, Nack, DeadLetter, ReleasePrefetched} {
			shardtest.Check(t, fmt.Sprint("operation ", op), p.settle(op, c), model.StaleClaim)
		}
		shardtest.Check(t, "extension", p.settle(Extend, c), model.Succeeded)
		shardtest.Check(t, "another transaction must wait", errors.Is(p.prepare(2, c), txn.ErrStillEnding), true)
		p.end(2, txn.Abort)
		for _, op := range []MemberOp{ReturnClaims, skipLost, skipRemoved} {
			must(t, a.s,
				&Member{Op: op, DeliveryID: c.DeliveryID, Claims: []queuestate.RecordRange{{To: 1, Attempts: 1}}})
		}
		must(t, a.s, &Member{Op: Leave, MemberID: claimHolder})
		reclaim := must(t, a.s, &Poll{MaxRecords: 1, MemberID: claimHolder, ReclaimLeases: true, ConnectionID: 2})
		shardtest.Check(t, "reclaimed ranges", len(reclaim.Claims), 0)
		a.pass(time.Hour)
		a.expect("after the deadline", "")
		p.pin(1, c)
		p.wantOpen("worker-1")

		waiting := submitGroup(t, a.s, &Poll{MaxRecords: 9, Wait: true})
		p.end(1, decision)
		a.pass(time.Second)
		r := waitGroup(t, waiting)
		r.Release()
		shardtest.Check(t, "the next delivery", fmt.Sprint(r.Claims[0].From), next)
		p.end(1, decision)
		shardtest.Check(t, "leases after a repeated marker", a.info(a.s).InFlight, 1)
		p.wantOpen("")
	}
}

func TestAbortReturnsClaimsToTheirHolder(t *testing.T) {
	a := newAdmissionTest(t, Limits{}, queuestate.Config{})
	a.add(0, "", "")
	p := newTransactor(t, a.s)
	first, second := p.claim("g"), p.claim("g")
	p.pin(1, first, second)
	shardtest.Check(t, "a repetition must not differ", errors.Is(p.prepare(1, first), txn.ErrNotOpen), true)
	p.end(1, txn.Abort)
	a.expect("while the leases last", "")
	shardtest.Check(t, "ack", p.settle(Ack, first), model.Succeeded)
	p.pin(2, second)
	p.end(1, txn.Abort)
	p.end(2, txn.Commit)
	shardtest.Check(t, "position", a.info(a.s).Position, 2)
}

func TestPrepareWithALostClaimPinsNothing(t *testing.T) {
	for name, lose := range map[string]func(*admissionTest, *transactor, ClaimRange){
		"acknowledged": func(_ *admissionTest, p *transactor, c ClaimRange) { p.settle(Ack, c) },
		"released":     func(_ *admissionTest, p *transactor, c ClaimRange) { p.settle(Nack, c) },
		"dead letter":  func(_ *admissionTest, p *transactor, c ClaimRange) { p.settle(DeadLetter, c) },
		"expired": func(a *admissionTest, p *transactor, c ClaimRange) {
			p.settle(StartAttempt, c)
			a.pass(time.Hour)
		},
		"redelivered": func(a *admissionTest, p *transactor, _ ClaimRange) {
			a.pass(time.Hour)
			p.claim("g")
		},
		"committed": func(_ *admissionTest, p *transactor, c ClaimRange) {
			p.pin(2, c)
			p.end(2, txn.Commit)
		},
		"deleted group": func(a *admissionTest, _ *transactor, _ ClaimRange) { a.administer(Delete, 0) },
	} {
		t.Run(name, func(t *testing.T) {
			a := newAdmissionTest(t, Limits{}, queuestate.Config{})
			a.add(0, "")
			p := newTransactor(t, a.s)
			lost := p.claim("g")
			lose(a, p, lost)
			held := p.claim("other")
			wantRejection(t, p.prepare(1, held, lost), model.StaleClaim)
			p.wantOpen("")
			shardtest.Check(t, "ack of the other claim", p.settle(Ack, held), model.Succeeded)
		})
	}
}

func TestLatePreparePinsNothing(t *testing.T) {
	a := newAdmissionTest(t, Limits{}, queuestate.Config{})
	a.add(0, "")
	p := newTransactor(t, a.s)
	c := p.claim("g")
	p.onEnlist = func() error { return txn.ErrFenced }
	shardtest.Check(t, "rejected after the end", errors.Is(p.prepare(1, c), txn.ErrNotOpen), true)
	p.onEnlist = func() error {
		p.end(1, txn.Abort)
		return nil
	}
	shardtest.Check(t, "rejected if the marker overtakes it", errors.Is(p.prepare(1, c), txn.ErrNotOpen), true)
	p.wantOpen("")
	p.pin(2, c)
	a.On(a.s, func(*core.Loop) { shardtest.Check(t, "guards", len(serviceOf(a.s.Host()).guards), 0) })
}

func TestEncodingOfPrepare(t *testing.T) {
	rejection := PrepareError{"g", Status{Outcome: model.StaleClaim, RejectedOffset: 4}}
	encoded, err := json.MarshalIndent(map[string][]any{
		prepareCall.Name:   {prepareRequest{transaction(1), []ClaimRange{{"g", 2, 3, 5}}}, prepareResponse{rejection, true}},
		endClaimsCall.Name: {txn.Marker{ID: transaction(1).ID, Decision: txn.Commit}},
	}, "", " ")
	shardtest.Check(t, "error", err, nil)
	golden.Check(t, "testdata/claims.json", string(encoded)+"\n")
}

func TestPrepareLimit(t *testing.T) {
	a := newAdmissionTest(t, Limits{MaxInFlight: 2 * MaxPreparedClaims}, queuestate.Config{})
	a.FillBatch(a.s, MaxPreparedClaims+1)
	p := newTransactor(t, a.s)
	claims := []ClaimRange{p.claim("g")}
	for end := record.Offset(1); end <= MaxPreparedClaims; end = claims[len(claims)-1].To {
		r := must(t, a.s, &Poll{MaxRecords: MaxPollRecords})
		r.Release()
		claims = append(claims, ClaimRange{"g", r.DeliveryID, r.Claims[0].From, r.Claims[0].To})
	}
	shardtest.Check(t, "rejected above the limit", p.prepare(1, claims...) != nil, true)
	p.pin(1, claims[1:]...)
	p.end(1, txn.Commit)
	shardtest.Check(t, "leases", a.info(a.s).InFlight, 1)
}

func TestPinsAreSyncedInEveryFsyncMode(t *testing.T) {
	a := newAdmissionTest(t, Limits{}, queuestate.Config{})
	a.add(0, "", "")
	restart := func(isPowerCut bool) *transactor {
		a.restart(t, isPowerCut)
		a.On(a.s, func(*core.Loop) {}) // The first loop pass starts the shard.
		settings := a.s.Stream().Settings()
		settings.FsyncMode = wal.None
		a.s.Stream().SetSettings(settings)
		return newTransactor(t, a.s)
	}
	p := restart(false)
	p.pin(1, p.claim("g"), p.claim("other"))
	restart(true).wantOpen("worker-1")
	p = restart(false)
	p.wantOpen("worker-1")
	p.end(1, txn.Commit)
	p = restart(true)
	p.wantOpen("")
	shardtest.Check(t, "position", a.info(a.s).Position, 1)

	for _, op := range []AdminOp{Seek, Delete} {
		p.pin(2, p.claim("g"))
		must(t, a.s, &Admin{Op: op, Start: startAt(0)})
		p.end(2, txn.Commit)
		p = restart(true)
		p.wantOpen("")
		info := a.info(a.s)
		shardtest.Check(t, "position and existence", fmt.Sprint(info.Position, info.Exists), fmt.Sprint(0, op == Seek))
	}
}

func TestPinsMoveWithTheirShard(t *testing.T) {
	b := openBroker(t, shardtest.Options{Cores: 2}, shardtest.OnSimulatedDisk())
	s := b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	b.Fill(s, 0, 1)
	source := newTransactor(t, s)
	source.pin(1, source.claim("g"))
	movetest.MoveToOtherCore(b.Broker, s)
	source.wantOpen("")
	next := s.Current()
	b.Eventually(next, "the successor serves", func(*core.Loop) bool { return next.ServedLocally() })
	newTransactor(t, next).wantOpen("worker-1")
	source.end(1, txn.Commit)
	shardtest.Check(t, "position", b.info(next).Position, 1)
}

func TestTrimmedRecordIsLostOnlyAfterAnAbort(t *testing.T) {
	for decision, lost := range map[txn.Decision]uint64{txn.Commit: 0, txn.Abort: 1} {
		a := newAdmissionTest(t, Limits{}, queuestate.Config{})
		a.add(0, "")
		a.add(0, "")
		p := newTransactor(t, a.s)
		p.pin(1, p.claim("g"))
		a.Trim(a.s, 1)
		shardtest.Check(t, "lost while pinned", a.info(a.s).LostRecords, 0)
		p.end(1, decision)
		a.expect("the next record", "1")
		shardtest.Check(t, "lost records", a.info(a.s).LostRecords, lost)
	}
}

func TestCompactionKeepsPinnedClaims(t *testing.T) {
	a := newTableTest(t, byKey)
	a.put("k", "1", "k", "2")
	p := newTransactor(t, a.s)
	p.pin(1, p.claim("g"))
	a.pass(time.Hour)
	a.compact()
	a.expect("while the removed record is pinned", "")
	p.end(1, txn.Commit)
	a.expect("after the commit", "1")
}

func TestMarkerSucceedsOnFullDiskAndDeletedStream(t *testing.T) {
	f := newPurgeFixture(t, 6<<20)
	s := f.queue()
	f.Fill(s, 0, 3)
	p := newTransactor(t, s)
	p.pin(1, p.claim("g"))
	p.pin(2, p.claim("g"))
	unpinned := p.claim("g")
	for f.Publish(s, shardtest.Payloads(strings.Repeat("x", 30<<10))).Outcome == model.Appended {
	}
	f.Eventually(s, "the lane reports a full disk", func(*core.Loop) bool { return s.Lane().RejectsNewData() })
	wantRejection(t, p.prepare(3, unpinned), model.DiskFull)
	p.end(1, txn.Commit)
	shardtest.Check(t, "position", f.info(s).Position, 1)
	f.Delete("q")
	p.wantOpen("")
	p.end(2, txn.Commit)
}
