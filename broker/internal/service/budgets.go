package service

import (
	"cmp"
	"context"

	"felix/broker/internal/base/quota"
	"felix/core/pace"
	"felix/netio/flow"
)

// This file holds the budgets that all clients share. Package flow describes how a budget is divided.

const (
	// A shard wait is a pending request for records. A consumer has one per shard, and a long poll
	// has one. The broker admits one per budgetBytesPerShardWait bytes
	// of its memory budget, but at least minShardWaits, and a connection may have
	// MaxShardWaitsPerConn. At either limit the request is rejected as overloaded.
	minShardWaits           = 1 << 16
	MaxShardWaitsPerConn    = 1 << 14
	budgetBytesPerShardWait = 8 << 10

	// The size of records is unknown until they are read, so a read can exceed its reservation by a
	// page or by one record. The broker runs one read per budgetBytesPerRead bytes of its memory
	// budget, from minConcurrentReads to maxConcurrentReads. Further reads wait. Consumer groups and
	// stream_read each have this limit, so that leased records never wait for replays.
	minConcurrentReads, maxConcurrentReads = 4, 16
	budgetBytesPerRead                     = 128 << 20

	// maxPendingSettleRanges limits the ranges that wait for their shards in the whole broker, and
	// maxPendingSettleRangesPerConn limits them per connection. At the limit a frame is rejected as
	// overloaded. The first range of a frame is exempt, because Limits.PendingRequests counts frames.
	maxPendingSettleRanges        = 1 << 15
	maxPendingSettleRangesPerConn = maxPendingSettleRanges / 2

	// Responses, calls and decompressed publishes get these parts of the memory budget.
	responseSixteenths, callSixteenths, expansionSixteenths = 3, 1, 1

	// unlimitedBudgetBytes determines the size of the budgets on a broker without a memory budget.
	unlimitedBudgetBytes = 512 << 20
)

// Budgets limit the clients of all protocols together, so that a client cannot double its part of the
// broker by speaking two protocols.
type Budgets struct {
	Requests     *flow.SharedBudget // bytes of requests that are being read or executed
	SpareChunks  *flow.SharedBudget // bytes of the extra chunks that let stalled frames proceed
	Expansions   *flow.SharedBudget // bytes of the decompressed records of FLX1 publishes
	Responses    *flow.SharedBudget // bytes of responses that are being built or are not yet written
	Calls        *flow.SharedBudget // bytes of call payloads that are not yet written
	SettleRanges *flow.SharedBudget // settle ranges that wait for their shards
	ShardWaits   *flow.SharedBudget // consumers and polls that wait for records
	GroupReads   *flow.SharedBudget // running disk reads of claimed records
	PageReads    *flow.SharedBudget // running reads of pages, such as those of stream_read and ListOffsets

	contended     chan struct{} // wakes Run; capacity 1
	stallHandlers []StallHandler
}

// Shares holds the shares of one connection in each field of Budgets. A connection that carries
// the streams of several tenants has separate shares for each tenant.
type Shares struct {
	Requests, SpareChunks, Expansions, Responses, Calls, SettleRanges, ShardWaits, GroupReads, PageReads *flow.Share
}

// newBudgets returns the budgets of a broker.
func newBudgets(limits *Limits, tenants *quota.Table) *Budgets {
	memoryBytes := cmp.Or(tenants.BudgetBytes(), unlimitedBudgetBytes)
	b := &Budgets{contended: make(chan struct{}, 1)}
	onWait := func() { pace.Wake(b.contended) }
	bytes := func(kind flow.MemoryKind, limit, connLimit int64) *flow.SharedBudget {
		return flow.NewSharedBudget(flow.SharedBudgetConfig{
			Limit: limit, ShareLimit: connLimit, HasTenants: tenants.IsShared,
			Overdraft: true, Memory: tenants.MemoryLimit, Kind: kind, PausesSenders: kind == flow.MemoryRequests,
			OnWait: onWait,
		})
	}
	count := func(limit, connLimit int64) *flow.SharedBudget {
		return flow.NewSharedBudget(flow.SharedBudgetConfig{
			Limit: limit, ShareLimit: connLimit, HasTenants: tenants.IsShared,
		})
	}
	reads := min(max(memoryBytes/budgetBytesPerRead, minConcurrentReads), maxConcurrentReads)
	b.Requests = bytes(flow.MemoryRequests, limits.IngressBytes, limits.ConnectionBytes)
	b.SpareChunks = flow.NewSharedBudget(flow.SharedBudgetConfig{
		Limit: memoryBytes / 2, HasTenants: tenants.IsShared, Kind: flow.MemoryRequests,
	})
	b.Expansions = bytes(flow.MemoryRequests, memoryBytes/16*expansionSixteenths, 0)
	b.Responses = bytes(flow.MemoryResponses, memoryBytes/16*responseSixteenths, 0)
	b.Calls = bytes(flow.MemoryResponses, memoryBytes/16*callSixteenths, 0)
	b.SettleRanges = count(maxPendingSettleRanges, maxPendingSettleRangesPerConn)
	b.ShardWaits = count(max(minShardWaits, memoryBytes/budgetBytesPerShardWait), MaxShardWaitsPerConn)
	b.GroupReads = count(reads, 0)
	b.PageReads = count(reads, 0)
	return b
}

// NewShares returns the shares of a connection. Its memory is charged to meter.
func (b *Budgets) NewShares(core flow.Core, tenant, meter *flow.Meter) *Shares {
	return &Shares{
		Requests:     b.Requests.NewShareOnCore(core, tenant, meter),
		SpareChunks:  b.SpareChunks.NewShareOnCore(core, tenant, meter),
		Expansions:   b.Expansions.NewShareOnCore(core, tenant, meter),
		Responses:    b.Responses.NewShareOnCore(core, tenant, meter),
		Calls:        b.Calls.NewShareOnCore(core, tenant, meter),
		SettleRanges: b.SettleRanges.NewShareOnCore(core, tenant, nil),
		ShardWaits:   b.ShardWaits.NewShareOnCore(core, tenant, nil),
		GroupReads:   b.GroupReads.NewShareOnCore(core, tenant, nil),
		PageReads:    b.PageReads.NewShareOnCore(core, tenant, nil),
	}
}

// Budgets returns the budgets that all clients share.
func (s *Service) Budgets() *Budgets { return s.budgets }

// IngressBytes returns the memory that received requests hold.
func (b *Budgets) IngressBytes() int64 {
	return b.Requests.Held() + b.SpareChunks.Held() + b.Expansions.Held()
}

// A StallHandler ends the transfers of one protocol that hold memory for which other clients wait, and that
// make too little progress. An argument is nil if its budget is not contended. Calls do not overlap.
type StallHandler func(requests, responses *flow.Contention)

// AddStallHandler registers the handler of a protocol. It must be called before Run.
func (b *Budgets) AddStallHandler(h StallHandler) { b.stallHandlers = append(b.stallHandlers, h) }

// Run calls the stall handlers once per flow.TickInterval while clients wait for memory, until ctx ends.
func (b *Budgets) Run(ctx context.Context) {
	for {
		if b.Requests.WaiterCount() == 0 && b.Responses.WaiterCount() == 0 {
			select {
			case <-b.contended:
			case <-ctx.Done():
			}
		}
		if !pace.Sleep(ctx, flow.TickInterval) {
			return
		}
		requests, responses := b.Requests.Tick(), b.Responses.Tick()
		if b.Requests.WaiterCount() > 0 || responses != nil {
			for _, endStalledTransfers := range b.stallHandlers {
				endStalledTransfers(requests, responses)
			}
		}
	}
}

// initialReadBytes is the memory that is reserved for records whose size is not known yet.
const initialReadBytes = 512 << 10

// ReadWithinBudget calls read while it holds one of the given turns, and returns the bytes that it
// has reserved from the connection's share of the response budget. The caller must release them.
//
// read returns the memory that its result and the encoding of that result need. If that memory is
// not available, ReadWithinBudget calls discard, which must drop the result, and repeats the read
// after waiting for the memory. A request therefore holds neither records nor a turn while it waits
// for its client to read earlier responses. If ctx ends first, ReadWithinBudget returns an
// error, and there is no result.
func (s *Shares) ReadWithinBudget(
	ctx context.Context, turns *flow.Share, read func() int64, discard func(),
) (int64, error) {
	memory := s.Responses
	for reservedBytes := int64(initialReadBytes); ; {
		if err := memory.Reserve(ctx, reservedBytes); err != nil {
			return 0, err
		}
		if err := turns.Reserve(ctx, 1); err != nil {
			memory.Release(reservedBytes)
			return 0, err
		}
		neededBytes := read()
		fits := neededBytes <= reservedBytes || memory.TryReserve(neededBytes-reservedBytes)
		if !fits {
			discard()
		}
		turns.Release(1)
		if fits {
			memory.Release(max(reservedBytes-neededBytes, 0))
			return neededBytes, nil
		}
		memory.Release(reservedBytes)
		reservedBytes = neededBytes
	}
}
