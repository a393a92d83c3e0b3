package txncheck

import (
	"maps"
	"slices"
	"testing"
)

// A fixture is a history with one transaction of two records, whose outcome is in doubt.
type fixture struct {
	*history
	t             *transaction
	first, second *write
	reader        *reader
}

func (f fixture) read(w *write, offset int64) {
	f.onRead(f.reader, position{w.partition, offset}, w.value())
}

func (f fixture) readBoth() {
	f.read(f.first, 0)
	f.read(f.second, 1)
}

// transfer reads a record of the source with an amount of 10, and one record of the target for each part.
func (f fixture) transfer(parts ...int) {
	f.readBoth()
	source := f.add(f.t, partition{Source, 0}, write{amount: 10})
	f.read(source, 0)
	for i, part := range parts {
		f.read(f.add(f.t, partition{Target, 1}, write{amount: part, source: source}), int64(i))
	}
}

func TestHistoryFindsEachAnomaly(t *testing.T) {
	shard := partition{Target, 0}
	tests := []struct {
		name string
		want Anomaly
		run  func(f fixture)
	}{
		{"invisible in doubt", "", func(fixture) {}},
		{"visible in doubt", "", fixture.readBoth},
		{"read before the commit", AbortedRead, func(f fixture) {
			f.setState(f.t, open)
			f.readBoth()
		}},
		{"read before a rejected commit", AbortedRead, func(f fixture) {
			f.readBoth()
			f.setState(f.t, aborted)
		}},
		{"aborted group offset", AbortedRead, func(f fixture) {
			f.setState(f.t, aborted)
			f.expectGroupOffset("group", false)(f.t.number)
		}},
		{"invisible commit", LostWrite, func(f fixture) { f.setState(f.t, committed) }},
		{"one of two records", Torn, func(f fixture) { f.read(f.first, 0) }},
		{"group offset without records", Torn, func(f fixture) { f.expectGroupOffset("group", true)(f.t.number) }},
		{"records without group offset", OffsetWentBack, func(f fixture) {
			f.readBoth()
			f.expectGroupOffset("group", true)(noOffset)
		}},
		{"requests concurrent with a commit", "", func(f fixture) {
			checkGroup := f.expectGroupOffset("group", true)
			checkEnd := f.expectStableEnd(shard)
			f.readBoth()
			checkGroup(noOffset)
			checkEnd(0)
		}},
		{"stable end below a read", OffsetWentBack, func(f fixture) {
			f.readBoth()
			f.expectStableEnd(shard)(1)
		}},
		{"repeated delivery", OffsetWentBack, func(f fixture) {
			f.readBoth()
			f.read(f.second, 1)
		}},
		{"stored twice", Duplicate, func(f fixture) {
			f.readBoth()
			f.read(f.first, 2)
		}},
		{"reused offset", TwoValues, func(f fixture) {
			f.onStored(f.first, 0)
			f.onStored(f.second, 0)
		}},
		{"marker", ForeignRecord, func(f fixture) { f.onRead(f.reader, position{shard, 0}, nil) }},
		{"exact transfer", "", func(f fixture) { f.transfer(3, 7) }},
		{"missing transfer", WrongTotal, func(f fixture) { f.transfer() }},
		{"repeated transfer", WrongTotal, func(f fixture) { f.transfer(3, 7, 5, 5) }},
	}
	for _, test := range tests {
		f := fixture{history: newHistory()}
		f.t = f.begin("producer", "group")
		f.first = f.add(f.t, shard, write{})
		f.second = f.add(f.t, shard, write{paddingBytes: 100})
		f.reader = f.newReader("reader")
		f.setState(f.t, inDoubt)
		test.run(f)
		f.checkComplete()
		var want []Anomaly
		if test.want != "" {
			want = append(want, test.want)
		}
		if !slices.Equal(slices.Collect(maps.Keys(f.reports)), want) {
			t.Errorf("%s: got %v, want %v", test.name, f.err(), want)
		}
	}
}
