package main

import (
	"bytes"
	"strings"
	"testing"

	"felix/client"
)

// A fixture is an oracle together with the records that were sent to one shard.
type fixture struct {
	l    *oracle
	ids  [3]uint32 // by guarantee
	sent map[uint32][][]byte
}

var testShard = shardID{"s", 0}

// newFixture sends four records with each guarantee, and acknowledges the at-most-once records at
// offsets 0 to 3.
func newFixture(t *testing.T) *fixture {
	t.Helper()
	s := &fixture{l: newOracle(), sent: make(map[uint32][][]byte)}
	for m := atMostOnce; m <= idempotent; m++ {
		id := s.l.registerSender(testShard.stream, m)
		s.ids[m] = id
		for i := range 4 {
			record := append(make([]byte, recordHeaderBytes), byte(m), byte(i))
			if n := s.l.registerRecord(id, record); n != uint32(i) {
				t.Fatalf("record %d has number %d", i, n)
			}
			s.sent[id] = append(s.sent[id], record)
		}
	}
	if err := s.l.recordAck(s.ids[atMostOnce], 0, 4, client.Ack{Offset: 0, HasOffset: true}); err != nil {
		t.Fatal(err)
	}
	return s
}

func TestOracleDetectsViolations(t *testing.T) {
	type step struct {
		guarantee deliveryGuarantee
		number    int
	}
	all := []step{{atMostOnce, 0}, {atMostOnce, 1}, {atMostOnce, 2}, {atMostOnce, 3}}
	with := func(steps ...step) []step { return append(append([]step(nil), all...), steps...) }
	for _, test := range []struct {
		name  string
		steps []step
		more  func(t *testing.T, s *fixture, p *shardChecker) error // runs before checkEndOfShard
		want  string                                                // expected error text, or "" for success
	}{
		{name: "complete", steps: all},
		{name: "unacknowledged records",
			steps: with(step{idempotent, 0}, step{idempotent, 1}, step{atLeastOnce, 3}, step{atLeastOnce, 3})},
		{name: "tail lost", steps: all[:3], want: "s/0 ends at 3, but record 3 of sender 0 was acknowledged at 3"},
		{name: "everything lost", want: "ends at 0"},
		{name: "record replaced", steps: []step{{atMostOnce, 0}, {idempotent, 0}}, want: "offset 1 is used twice"},
		{name: "at-most-once twice", steps: with(step{atMostOnce, 2}), want: "stored again"},
		{name: "idempotent twice", steps: with(step{idempotent, 1}, step{idempotent, 1}), want: "after its record 1"},
		{name: "idempotent out of order", steps: with(step{idempotent, 1}, step{idempotent, 0}), want: "after its record 1"},
		{name: "a gap", steps: all[:1], want: "got offset 2, want 1",
			more: func(t *testing.T, s *fixture, p *shardChecker) error {
				return p.checkNext(2, s.sent[s.ids[atMostOnce]][2])
			}},
		{name: "an offset again", steps: all[:2], want: "got offset 1, want 2",
			more: func(t *testing.T, s *fixture, p *shardChecker) error {
				return p.checkNext(1, s.sent[s.ids[atMostOnce]][1])
			}},
		{name: "a bit flipped", steps: all[:1], want: "content differs",
			more: func(t *testing.T, s *fixture, p *shardChecker) error {
				data := bytes.Clone(s.sent[s.ids[atMostOnce]][1])
				data[recordHeaderBytes] ^= 4
				return p.checkNext(1, data)
			}},
		{name: "never sent", steps: all, want: "never sent",
			more: func(t *testing.T, s *fixture, p *shardChecker) error {
				data := bytes.Clone(s.sent[s.ids[atMostOnce]][1])
				data[4] = 77
				return p.checkNext(4, data)
			}},
		{name: "too short", steps: all, want: "never sent",
			more: func(t *testing.T, s *fixture, p *shardChecker) error { return p.checkNext(4, nil) }},
		{name: "rejected but stored", steps: all, want: "was rejected but is stored",
			more: func(t *testing.T, s *fixture, p *shardChecker) error {
				s.l.recordRejection(s.ids[idempotent], 2, 1)
				return p.checkNext(4, s.sent[s.ids[idempotent]][2])
			}},
		{name: "of another stream", steps: all, want: "was sent to other",
			more: func(t *testing.T, s *fixture, p *shardChecker) error {
				data := make([]byte, recordHeaderBytes)
				s.l.registerRecord(s.l.registerSender("other", atMostOnce), data)
				return p.checkNext(4, data)
			}},
		{name: "acknowledged at a used offset", steps: all, want: "offset 2 is used twice",
			more: func(t *testing.T, s *fixture, p *shardChecker) error {
				return s.l.recordAck(s.ids[idempotent], 0, 1, client.Ack{Offset: 2, HasOffset: true})
			}},
		{name: "absurd offset", steps: all, want: "only 4 offsets are known",
			more: func(t *testing.T, s *fixture, p *shardChecker) error {
				return s.l.recordAck(s.ids[idempotent], 0, 1, client.Ack{Offset: 1 << 60, HasOffset: true})
			}},
		{name: "acknowledged without offset", steps: all, want: "was acknowledged without an offset",
			more: func(t *testing.T, s *fixture, p *shardChecker) error {
				return s.l.recordAck(s.ids[idempotent], 0, 1, client.Ack{})
			}},
		{name: "delivered and lost", steps: all, want: "was delivered at 4",
			more: func(t *testing.T, s *fixture, p *shardChecker) error {
				live := s.l.newShardChecker(testShard, observedInDelivery)
				for i, record := range append(s.sent[s.ids[atMostOnce]], s.sent[s.ids[idempotent]][0]) {
					if err := live.checkNext(client.Offset(i), record); err != nil {
						return err
					}
				}
				return nil
			}},
	} {
		t.Run(test.name, func(t *testing.T) {
			s := newFixture(t)
			p := s.l.newShardChecker(testShard, observedInReadBack)
			var err error
			for i, step := range test.steps {
				if err = p.checkNext(client.Offset(i), s.sent[s.ids[step.guarantee]][step.number]); err != nil {
					break
				}
			}
			if err == nil && test.more != nil {
				err = test.more(t, s, p)
			}
			if err == nil {
				err = p.checkEndOfShard()
			}
			if test.want == "" && err != nil || test.want != "" && (err == nil || !strings.Contains(err.Error(), test.want)) {
				t.Errorf("error %v, want %q", err, test.want)
			}
		})
	}
}
