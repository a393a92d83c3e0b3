package storetest

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"math"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"felix/broker/internal/objstore"
	"felix/broker/internal/objstore/dirstore"
	"felix/core/pace"
)

// ErrInjected is the error of a request that a Fault has failed.
var ErrInjected = errors.New("injected fault of the object store")

// An Op is a set of operations. Zero means all of them.
type Op uint8

// The operations of a store.
const (
	Put Op = 1 << iota
	Get
	List
	Delete
)

func (ops Op) has(op Op) bool { return ops == 0 || ops&op != 0 }

// An Effect is the outcome of a request with a Fault. With zero, the request succeeds.
type Effect uint8

const (
	// Fail returns ErrInjected, and changes nothing.
	Fail Effect = iota + 1
	// Hang blocks until the request's context ends. If the fault is removed first, the request continues.
	Hang
	// LateSuccess returns ErrInjected, although a put or a deletion takes effect. A listing fails at its end.
	LateSuccess
	// Corrupt flips a bit in the middle of the data of a put or a get.
	Corrupt
)

// A Fault changes the requests that it matches.
type Fault struct {
	Ops     Op
	Key     string        // a substring of the key, or of the prefix of a listing
	Times   int           // the number of affected requests; 0 means all
	Latency time.Duration // passes before the effect
	Effect  Effect
}

type activeFault struct {
	Fault
	matches int
	removed chan struct{}
}

// T is the part of testing.TB that this package needs.
type T interface {
	Cleanup(func())
	TempDir() string
}

// A Store is an objstore.Store that counts requests and injects faults.
type Store struct {
	backend  objstore.Store
	location objstore.Location
	ages     *sync.Map // maps a key to the time.Duration that Age has added; views share it
	hanging  atomic.Int64

	mu        sync.Mutex
	faults    []*activeFault
	intercept func(context.Context, Op, string) error
	counts    map[Op]int64
	bytes     map[Op]int64
}

// lastID makes URLs unique.
var lastID atomic.Uint64

// Dir returns a store in a temporary directory.
func Dir(t T) *Store { return Named(t, fmt.Sprint("dir-", lastID.Add(1)), dirstore.New(t.TempDir())) }

// Memory returns a store in memory.
func Memory(t T) *Store { return Named(t, fmt.Sprint("memory-", lastID.Add(1)), NewMemory(time.Now)) }

// Named returns a store whose location is test://name. Several stores may have the same name.
func Named(t T, name string, backend objstore.Store) *Store {
	s := Wrap(backend)
	s.location = objstore.Location{
		Scheme: objstore.SchemeTest, Bucket: name, Endpoint: fmt.Sprint("http://view-", lastID.Add(1)),
	}
	t.Cleanup(objstore.Register(s.location, s))
	return s
}

// Wrap returns a store without a URL.
func Wrap(backend objstore.Store) *Store {
	return &Store{backend: backend, ages: new(sync.Map), counts: map[Op]int64{}, bytes: map[Op]int64{}}
}

// View returns a store with the same objects and location, but with its own URL, faults and counters.
func (s *Store) View(t T) *Store {
	view := Named(t, s.location.Bucket, s.backend)
	view.ages = s.ages
	return view
}

// URL returns a URL that opens s in this process until the test ends.
func (s *Store) URL() string { return s.location.String() + "?endpoint=" + s.location.Endpoint }

// Client returns a new client for s.
func (s *Store) Client() *objstore.Client {
	start := time.Now()
	return objstore.NewClient(s, s.location, func() time.Duration { return time.Since(start) })
}

// Backend returns the store without faults and counters.
func (s *Store) Backend() objstore.Store { return s.backend }

// Inject adds a fault. A request is subject to all matching faults, in the order of their injection.
func (s *Store) Inject(f Fault) (remove func()) {
	added := &activeFault{Fault: f, removed: make(chan struct{})}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.faults = append(s.faults, added)
	return func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		if i := slices.Index(s.faults, added); i >= 0 {
			s.faults = slices.Delete(s.faults, i, i+1)
			close(added.removed)
		}
	}
}

// Clear removes all faults.
func (s *Store) Clear() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, f := range s.faults {
		close(f.removed)
	}
	s.faults = nil
}

// Intercept sets a function that runs before each request, or removes it if it is nil. Its error fails the request.
func (s *Store) Intercept(before func(ctx context.Context, op Op, key string) error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.intercept = before
}

// Count returns the number of requests that have begun.
func (s *Store) Count(ops Op) int { return int(s.sum(s.counts, ops)) }

// Bytes returns the size of the data that has been transferred.
func (s *Store) Bytes(ops Op) int64 { return s.sum(s.bytes, ops) }

// Hanging returns the number of requests that Hang currently blocks.
func (s *Store) Hanging() int { return int(s.hanging.Load()) }

func (s *Store) sum(values map[Op]int64, ops Op) (total int64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for op, n := range values {
		if ops.has(op) {
			total += n
		}
	}
	return total
}

// Keys returns the sorted keys that start with prefix.
func (s *Store) Keys(prefix string) (keys []string) {
	for object, err := range s.backend.List(context.Background(), prefix) {
		must(err)
		keys = append(keys, object.Key)
	}
	return keys
}

// CorruptObject flips a bit in the middle of a stored object. A second call repairs the object.
func (s *Store) CorruptObject(key string) {
	data, err := s.backend.Get(context.Background(), key, 0, math.MaxInt64)
	must(err)
	must(s.backend.Put(context.Background(), key, corrupt(data)))
}

// Age makes all existing objects older by d in the listings of s and its views.
func (s *Store) Age(d time.Duration) {
	for _, key := range s.Keys("") {
		s.ages.Store(key, s.addedAge(key)+d)
	}
}

func (s *Store) addedAge(key string) time.Duration {
	value, _ := s.ages.Load(key)
	age, _ := value.(time.Duration)
	return age
}

func must(err error) {
	if err != nil {
		panic("storetest: " + err.Error())
	}
}

func corrupt(data []byte) []byte {
	data = slices.Clone(data)
	if len(data) > 0 {
		data[len(data)/2] ^= 1
	}
	return data
}

// begin counts a request and applies its faults. It returns the effect that the caller must still apply.
func (s *Store) begin(ctx context.Context, op Op, key string) (effect Effect, err error) {
	var faults []*activeFault
	s.mu.Lock()
	s.counts[op]++
	intercept := s.intercept
	for _, f := range s.faults {
		if f.Ops.has(op) && strings.Contains(key, f.Key) && (f.Times == 0 || f.matches < f.Times) {
			f.matches++
			faults = append(faults, f)
		}
	}
	s.mu.Unlock()

	if intercept != nil {
		if err := intercept(ctx, op, key); err != nil {
			return 0, err
		}
	}
	for _, f := range faults {
		if f.Latency > 0 {
			pace.Sleep(ctx, f.Latency)
		}
		switch f.Effect {
		case Fail:
			return 0, ErrInjected
		case Hang:
			s.hanging.Add(1)
			select {
			case <-f.removed:
			case <-ctx.Done():
			}
			s.hanging.Add(-1)
		case LateSuccess, Corrupt:
			effect = f.Effect
		}
	}
	return effect, ctx.Err()
}

// end counts the data of a request that the backend has served, and returns the request's error.
func (s *Store) end(op Op, effect Effect, data []byte, err error) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.bytes[op] += int64(len(data))
	if effect == LateSuccess {
		return ErrInjected
	}
	return err
}

// Put implements objstore.Store.
func (s *Store) Put(ctx context.Context, key string, data []byte) error {
	effect, err := s.begin(ctx, Put, key)
	if err != nil {
		return err
	}
	if effect == Corrupt {
		data = corrupt(data)
	}
	s.ages.Delete(key)
	return s.end(Put, effect, data, s.backend.Put(ctx, key, data))
}

// Get implements objstore.Store.
func (s *Store) Get(ctx context.Context, key string, offset, length int64) ([]byte, error) {
	effect, err := s.begin(ctx, Get, key)
	if err != nil {
		return nil, err
	}
	data, err := s.backend.Get(ctx, key, offset, length)
	if err := s.end(Get, effect, data, err); err != nil {
		return nil, err
	}
	if effect == Corrupt {
		data = corrupt(data)
	}
	return data, nil
}

// List implements objstore.Store.
func (s *Store) List(ctx context.Context, prefix string) iter.Seq2[objstore.Object, error] {
	return func(yield func(objstore.Object, error) bool) {
		effect, err := s.begin(ctx, List, prefix)
		if err != nil {
			yield(objstore.Object{}, err)
			return
		}
		for object, err := range s.backend.List(ctx, prefix) {
			object.Modified = object.Modified.Add(-s.addedAge(object.Key))
			if !yield(object, err) || err != nil {
				return
			}
		}
		if effect == LateSuccess {
			yield(objstore.Object{}, ErrInjected)
		}
	}
}

// Delete implements objstore.Store.
func (s *Store) Delete(ctx context.Context, key string) error {
	effect, err := s.begin(ctx, Delete, key)
	if err != nil {
		return err
	}
	return s.end(Delete, effect, nil, s.backend.Delete(ctx, key))
}
