package storetest

import (
	"context"
	"iter"
	"slices"
	"strings"
	"sync"
	"time"

	"felix/broker/internal/objstore"
)

type memory struct {
	now     func() time.Time
	mu      sync.Mutex
	objects map[string]memoryObject
}

type memoryObject struct {
	data     []byte
	modified time.Time
}

// NewMemory returns an empty store in memory, which has no faults. now is the store's clock.
func NewMemory(now func() time.Time) objstore.Store {
	return &memory{now: now, objects: map[string]memoryObject{}}
}

func (m *memory) Put(_ context.Context, key string, data []byte) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.objects[key] = memoryObject{slices.Clone(data), m.now()}
	return nil
}

func (m *memory) Get(_ context.Context, key string, offset, length int64) ([]byte, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	object, ok := m.objects[key]
	if !ok {
		return nil, objstore.ErrNotFound
	}
	rest := object.data[min(offset, int64(len(object.data))):]
	return slices.Clone(rest[:min(length, int64(len(rest)))]), nil
}

func (m *memory) List(_ context.Context, prefix string) iter.Seq2[objstore.Object, error] {
	return func(yield func(objstore.Object, error) bool) {
		var found []objstore.Object
		m.mu.Lock()
		for key, object := range m.objects {
			if strings.HasPrefix(key, prefix) {
				found = append(found, objstore.Object{Key: key, Bytes: int64(len(object.data)), Modified: object.modified})
			}
		}
		m.mu.Unlock()
		slices.SortFunc(found, func(a, b objstore.Object) int { return strings.Compare(a.Key, b.Key) })
		for _, object := range found {
			if !yield(object, nil) {
				return
			}
		}
	}
}

func (m *memory) Delete(_ context.Context, key string) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	delete(m.objects, key)
	return nil
}
