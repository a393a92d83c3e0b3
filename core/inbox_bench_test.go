package core

import (
	"fmt"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/puzpuzpuz/xsync/v3"
)

// A mailbox is a multi-producer, single-consumer queue under benchmark.
type mailbox interface {
	put(t Task)
	take(f func(Task)) int
}

type inboxMailbox struct {
	*inbox
	taken []Task
}

func (m *inboxMailbox) put(t Task) { m.inbox.put(t) }
func (m *inboxMailbox) take(f func(Task)) int {
	if m.len() == 0 {
		return 0
	}
	m.taken = m.inbox.take(m.taken)
	for i, t := range m.taken {
		m.taken[i] = nil
		f(t)
	}
	return len(m.taken)
}

type chanMailbox chan Task

func (m chanMailbox) put(t Task) { m <- t }
func (m chanMailbox) take(f func(Task)) int {
	for n := 0; ; n++ {
		select {
		case t := <-m:
			f(t)
		default:
			return n
		}
	}
}

// mpmcMailbox wraps a lock-free ring. It cannot block, so producers poll while it is full.
type mpmcMailbox struct{ *xsync.MPMCQueueOf[Task] }

func (m mpmcMailbox) put(t Task) {
	for !m.TryEnqueue(t) {
		runtime.Gosched()
	}
}

func (m mpmcMailbox) take(f func(Task)) int {
	for n := 0; ; n++ {
		t, ok := m.TryDequeue()
		if !ok {
			return n
		}
		f(t)
	}
}

// BenchmarkInbox measures the time per task with a single goroutine in batches of 16, and with 1, 8
// and 64 producers.
func BenchmarkInbox(b *testing.B) {
	makers := []struct {
		name string
		make func() mailbox
	}{
		{"inbox", func() mailbox { return &inboxMailbox{inbox: newInbox(1024), taken: make([]Task, 0, 1024)} }},
		{"channel", func() mailbox { return make(chanMailbox, 1024) }},
		{"mpmc", func() mailbox { return mpmcMailbox{xsync.NewMPMCQueueOf[Task](1024)} }},
	}
	task := &tick{}
	for _, m := range makers {
		b.Run("one-goroutine/"+m.name, func(b *testing.B) {
			box := m.make()
			b.ReportAllocs()
			for n := 0; n < b.N; n += 16 {
				for range 16 {
					box.put(task)
				}
				box.take(func(Task) {})
			}
		})
	}
	for _, posters := range []int{1, 8, 64} {
		for _, m := range makers {
			b.Run(fmt.Sprintf("%d-posters/%s", posters, m.name), func(b *testing.B) {
				box := m.make()
				b.ReportAllocs()
				var left atomic.Int64
				left.Store(int64(b.N))
				var wg sync.WaitGroup
				for range posters {
					wg.Go(func() {
						for left.Add(-1) >= 0 {
							box.put(task)
						}
					})
				}
				for n := 0; n < b.N; {
					k := box.take(func(Task) {})
					if n += k; k == 0 {
						runtime.Gosched()
					}
				}
				wg.Wait()
			})
		}
	}
}
