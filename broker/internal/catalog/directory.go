package catalog

import (
	"hash/maphash"
	"math/bits"
	"slices"
	"strings"

	"github.com/puzpuzpuz/xsync/v3"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
)

// A Directory finds, auto-creates, changes and deletes either the streams or the caches of a catalog by name. Its
// documentation calls both streams.
type Directory struct {
	catalog *Catalog
	kind    model.Kind // KindStream, which includes queues, or KindCache
}

// Resolve returns the stream with the given name, or nil if there is none. It does not lock,
// allocate or retain its arguments, and may be called on an event loop.
func (d *Directory) Resolve(tenant, namespace, stream []byte) *shard.Stream {
	x := &d.catalog.names
	h := combineHashes(maphash.Bytes(x.seed, tenant), maphash.Bytes(x.seed, namespace), maphash.Bytes(x.seed, stream))
	list, _ := x.byHash.Load(h)
	for _, s := range list {
		cfg := &s.Config
		if cfg.Name == string(stream) && cfg.Namespace == string(namespace) &&
			cfg.Tenant == string(tenant) && d.matchesKind(s) {
			return s
		}
	}
	return nil
}

// matchesKind reports whether s belongs to d: a cache to Catalog.Caches, and a stream or queue to Catalog.Streams.
func (d *Directory) matchesKind(s *shard.Stream) bool {
	return (s.Config.Kind == model.KindCache) == (d.kind == model.KindCache)
}

// Each calls f for every stream, in no particular order, until f returns false. It takes no
// lock, so it may miss streams that are created or deleted concurrently. It may be called on an
// event loop.
func (d *Directory) Each(f func(*shard.Stream) bool) {
	d.catalog.names.byHash.Range(func(_ uint64, list []*shard.Stream) bool {
		for _, s := range list {
			if d.matchesKind(s) && !f(s) {
				return false
			}
		}
		return true
	})
}

// Get returns the named stream, or an error that wraps ErrNotFound or ErrInvalid. Unlike
// Resolve, it may block while an entry is applied.
func (d *Directory) Get(tenant, namespace, name string) (*shard.Stream, error) {
	c := d.catalog
	c.listingMu.RLock()
	defer c.listingMu.RUnlock()
	s, err := c.state.findStream(d.kind, tenant, namespace, name)
	if err != nil {
		return nil, err
	}
	return s.Stream, nil
}

// List returns one page of a namespace's streams, sorted by name. next is the cursor of the
// following page, or "" on the last page.
func (d *Directory) List(tenant, namespace string, p Page) (list []*shard.Stream, next string, err error) {
	c := d.catalog
	c.listingMu.RLock()
	defer c.listingMu.RUnlock()
	n, err := c.state.findNamespace(tenant, namespace)
	if err != nil {
		return nil, "", err
	}
	found, next := n.tableFor(d.kind).page(p)
	for _, s := range found {
		list = append(list, s.Stream)
	}
	return list, next, nil
}

// WithPrefix returns up to limit streams of a namespace, sorted by name, whose names begin with
// prefix and sort after the given name. A missing tenant or namespace has no streams.
func (d *Directory) WithPrefix(tenant, namespace, prefix, after string, limit int) (list []*shard.Stream) {
	c := d.catalog
	c.listingMu.RLock()
	defer c.listingMu.RUnlock()
	n, err := c.state.findNamespace(tenant, namespace)
	if err != nil {
		return nil
	}
	table := n.tableFor(d.kind)
	first, found := slices.BinarySearch(table.names, max(prefix, after))
	if found && after >= prefix {
		first++
	}
	for _, name := range table.names[first:] {
		if len(list) == limit || !strings.HasPrefix(name, prefix) {
			break
		}
		list = append(list, table.byName[name].Stream)
	}
	return list
}

// A nameIndex is the lock-free index of streams and caches for Directory.Resolve. Writes must not be concurrent.
type nameIndex struct {
	// seed is random. It affects only this index, so it does not make the state nondeterministic.
	seed maphash.Seed
	// byHash maps the hash of a full name to all streams with that hash. A stored slice is never modified.
	byHash *xsync.MapOf[uint64, []*shard.Stream]
}

func newNameIndex() nameIndex {
	return nameIndex{seed: maphash.MakeSeed(), byHash: xsync.NewMapOf[uint64, []*shard.Stream]()}
}

func (x *nameIndex) add(s *shard.Stream) {
	h := x.hash(&s.Config)
	list, _ := x.byHash.Load(h)
	x.byHash.Store(h, append(slices.Clone(list), s))
}

func (x *nameIndex) remove(s *shard.Stream) {
	h := x.hash(&s.Config)
	list, _ := x.byHash.Load(h)
	list = slices.DeleteFunc(slices.Clone(list), func(other *shard.Stream) bool { return other == s })
	if len(list) == 0 {
		x.byHash.Delete(h)
	} else {
		x.byHash.Store(h, list)
	}
}

// hash returns a stream's key in the index. It must match the key that Directory.Resolve computes.
func (x *nameIndex) hash(cfg *model.StreamConfig) uint64 {
	return combineHashes(maphash.String(x.seed, cfg.Tenant), maphash.String(x.seed, cfg.Namespace),
		maphash.String(x.seed, cfg.Name))
}

// combineHashes mixes the hashes of the three parts of a stream's name into a key of the name
// index.
func combineHashes(tenant, namespace, stream uint64) uint64 {
	h := bits.RotateLeft64(tenant*0x9e3779b97f4a7c15, 29) ^ namespace
	return bits.RotateLeft64(h*0x9e3779b97f4a7c15, 29) ^ stream
}
