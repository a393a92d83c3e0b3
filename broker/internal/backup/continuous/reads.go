package continuous

import (
	"hash/crc32"
	"maps"
	"slices"
	"time"

	"felix/broker/internal/backup"
)

// rereadInterval is the time between two reads of an object that the listings show as unchanged. Downloads cost money,
// and such a read can only find corruption inside the store.
const rereadInterval = 24 * time.Hour

// A readSchedule decides which objects are read back: those that a listing shows as new or overwritten, and those whose
// time of day has come. That time follows from the key, so a new controller continues the schedule of its predecessor
// without any stored state. The schedule holds at most 40 bytes for each object of the newest point.
//
// Its durations are readings of Config.Elapsed. controller.mu guards it.
type readSchedule struct {
	// clockOffset turns a reading into a Unix time. It is set once, so a wall clock that jumps causes no reads.
	clockOffset time.Duration
	// An earlier controller has read the objects that were stored up to inheritedUntil, on the store's clock, and
	// those whose time of day came before startedAt.
	inheritedUntil time.Time
	startedAt      time.Duration

	parts map[string]*listedPart // by prefix
	queue []queuedRead
}

type listedPart struct {
	part
	listedAt time.Duration
	listed   []listedObject // by number
}

type listedObject struct {
	modifiedMicros int64 // on the store's clock
	isQueued       bool
}

type queuedRead struct {
	*listedPart
	number int
}

func newReadSchedule(now time.Time, elapsed time.Duration) readSchedule {
	return readSchedule{
		clockOffset: time.Duration(now.UnixNano()) - elapsed, startedAt: elapsed, parts: map[string]*listedPart{},
	}
}

// observe queues the objects of a part that are due. modified has their times in a listing, by number.
func (s *readSchedule) observe(p part, modified []time.Time, now time.Duration) {
	known := s.parts[p.prefix]
	if known == nil {
		known = &listedPart{part: p, listedAt: s.startedAt}
		s.parts[p.prefix] = known
	}
	for number, at := range modified {
		var isChanged bool
		if number < len(known.listed) {
			isChanged = known.listed[number].modifiedMicros != at.UnixMicro()
		} else {
			known.listed = append(known.listed, listedObject{})
			isChanged = at.After(s.inheritedUntil)
		}
		known.listed[number].modifiedMicros = at.UnixMicro()
		if key := p.key(number); isChanged || s.dayOf(key, now) > s.dayOf(key, known.listedAt) {
			s.push(queuedRead{known, number})
		}
	}
	known.listedAt = now
}

// dayOf returns a number that rises once in each rereadInterval, at a time that depends on the key.
func (s *readSchedule) dayOf(key string, at time.Duration) int64 {
	shift := time.Duration(crc32.ChecksumIEEE([]byte(key))) * time.Millisecond % rereadInterval
	return int64((s.clockOffset + at + shift) / rereadInterval)
}

// push appends a read to the queue, unless the queue already has it.
func (s *readSchedule) push(r queuedRead) {
	if object := &r.listed[r.number]; !object.isQueued {
		object.isQueued = true
		s.queue = append(s.queue, r)
	}
}

// pop removes the first read from the queue. ok is false if the queue is empty.
func (s *readSchedule) pop() (r queuedRead, ok bool) {
	if len(s.queue) == 0 {
		return queuedRead{}, false
	}
	r, s.queue = s.queue[0], s.queue[1:]
	r.listed[r.number].isQueued = false
	return r, true
}

// retain forgets the parts that the newest point no longer has.
func (s *readSchedule) retain(newest *backup.Point) {
	isUsed := map[string]bool{}
	for _, p := range partsOf(newest) {
		isUsed[p.prefix] = true
	}
	maps.DeleteFunc(s.parts, func(prefix string, _ *listedPart) bool { return !isUsed[prefix] })
	s.queue = slices.DeleteFunc(s.queue, func(r queuedRead) bool { return !isUsed[r.prefix] })
}
