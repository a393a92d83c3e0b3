package catalog

import (
	"strings"

	"felix/broker/internal/base/model"
	"felix/core/intrusive"
	"felix/wal/record"
)

const (
	// maxTombstones limits the number of deleted names that are remembered. Beyond it, the oldest
	// name is forgotten and can be auto-created again.
	maxTombstones = 65536
	// minTombstoneShare is the number of deleted names that a tenant may always add before its own
	// oldest name is forgotten.
	minTombstoneShare = 1024

	// cacheKeyPrefix begins the tombstone key of a cache, because a cache and a stream may have the
	// same path. Names cannot contain a space.
	cacheKeyPrefix = "cache "
)

// tombstoneKey returns the tombstone key of a stream or cache.
func tombstoneKey(kind model.Kind, path string) string {
	if kind == model.KindCache {
		return cacheKeyPrefix + path
	}
	return path
}

// tenantOfTombstone returns the tenant that a tombstone key belongs to.
func tenantOfTombstone(key string) string {
	tenant, _, _ := strings.Cut(strings.TrimPrefix(key, cacheKeyPrefix), "/")
	return tenant
}

// tombstones is a set of deleted names. It keeps clients that retry every few seconds from
// auto-creating a deleted object again. A tenant that has more names than there is free space
// replaces its own oldest names, so that it cannot push out the names of other tenants.
type tombstones struct {
	byName      map[string]*tombstone
	oldestFirst intrusive.List[tombstone]
	byTenant    map[string]*intrusive.List[tombstone] // each tenant's part of oldestFirst; no list is empty
	// nextBaseOffsets maps the key of a deleted stream or cache to the Origin.BaseOffset of its
	// successor.
	nextBaseOffsets map[string]record.Offset
	// nextEpochs maps the key of a deleted stream to the lowest Origin.Epoch of its successor.
	nextEpochs map[string]uint64
}

// A tombstone is a deleted name with its links in tombstones.oldestFirst and in its tenant's list.
type tombstone struct {
	name            string
	inAll, inTenant intrusive.Link[tombstone]
}

func (t *tombstones) has(name string) bool { return t.byName[name] != nil }

func (t *tombstones) add(name string) {
	if t.byName == nil {
		t.byName = make(map[string]*tombstone)
		t.byTenant = make(map[string]*intrusive.List[tombstone])
		t.nextBaseOffsets = make(map[string]record.Offset)
		t.nextEpochs = make(map[string]uint64)
	}
	tenant := tenantOfTombstone(name)
	if t.byTenant[tenant] == nil {
		t.byTenant[strings.Clone(tenant)] = new(intrusive.List[tombstone])
	}
	own := t.byTenant[tenant]
	if existing, ok := t.byName[name]; ok {
		t.oldestFirst.MoveToBack(&existing.inAll)
		own.MoveToBack(&existing.inTenant)
		return
	}
	added := &tombstone{name: name}
	t.byName[name] = added
	t.oldestFirst.PushBack(added, &added.inAll)
	own.PushBack(added, &added.inTenant)
	for own.Len() > max(maxTombstones-len(t.byName), minTombstoneShare) {
		t.remove(own.Front().name)
	}
	if len(t.byName) > maxTombstones {
		t.remove(t.oldestFirst.Front().name)
	}
}

func (t *tombstones) remove(name string) {
	existing, ok := t.byName[name]
	if !ok {
		return
	}
	tenant := tenantOfTombstone(name)
	t.oldestFirst.Remove(&existing.inAll)
	t.byTenant[tenant].Remove(&existing.inTenant)
	if t.byTenant[tenant].Len() == 0 {
		delete(t.byTenant, tenant)
	}
	delete(t.byName, name)
	delete(t.nextBaseOffsets, name)
	delete(t.nextEpochs, name)
}

// setSuccessor records the base offset and the lowest epoch for the next stream or cache that is created
// under a deleted name. The name must already be in the set.
func (t *tombstones) setSuccessor(name string, base record.Offset, epoch uint64) {
	if base != 0 {
		t.nextBaseOffsets[name] = base
	}
	if epoch != 0 {
		t.nextEpochs[name] = epoch
	}
}

// names returns the deleted names, oldest first.
func (t *tombstones) names() (names []string) {
	for e := t.oldestFirst.Front(); e != nil; e = e.inAll.Next() {
		names = append(names, e.name)
	}
	return names
}
