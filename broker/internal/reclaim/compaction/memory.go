package compaction

import (
	"unsafe"

	"felix/broker/internal/shard/history"
	"felix/netio/flow"
)

// memoryBytes returns the size of the table, which may be nil.
func (t *keyTable) memoryBytes() int {
	if t == nil {
		return 0
	}
	return slotBytes*len(t.slots) + cap(t.entries)
}

// chargeMemory updates the charge for the tables and buffers of the pass, whose current block is b. The cursor
// accounts for the records of b.
func (p *pass) chargeMemory(b *block) {
	tables := p.keys.memoryBytes() + 8*cap(p.superseded)
	// The builder's buffer is as large as p.plain.
	buffers := 2*max(cap(p.plain), p.builder.Len()) + cap(p.compressed) + p.compressor.MemoryBytes()
	lists := cap(b.runs)*int(unsafe.Sizeof(history.Run{})) + cap(p.output)*int(unsafe.Sizeof(history.Chunk{}))
	p.setCharge(tables + buffers + lists)
}

// setCharge replaces the charge of the pass. It must be 0 when the pass ends.
func (p *pass) setCharge(bytes int) {
	p.Shard.Host().Config().Tenants.Memory.Add(flow.MemoryCleaner, int64(bytes-p.chargedBytes))
	p.chargedBytes = bytes
}
