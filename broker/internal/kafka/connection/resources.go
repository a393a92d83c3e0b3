package connection

import (
	"context"

	"felix/broker/internal/base/fair"
	"felix/netio/flow"
)

// This file accounts for the memory and the CPU time of the requests that kmsg decodes.

const (
	// EntryBytes is charged for each entry of a request. It covers the decoded entry, the state of its handler, and
	// its part of the response with an error message.
	EntryBytes = 512
	// A request is expensive if it has more than maxCheapEntries entries, or if its response copies the state of
	// groups. A tenant executes up to MaxExpensiveRequests of them at a time. The others wait without being decoded.
	maxCheapEntries, MaxExpensiveRequests = 1024, 4
)

// Resources acquires the resources of a connection's current request, and holds them until Release.
type Resources struct {
	client            *Client
	expensiveRequests *fair.Semaphore
	held              heldResources
}

type heldResources struct {
	chargedBytes  int64  // charged to Client.Memory
	reservedBytes int64  // reserved from the response budget
	frameBytes    int    // the expected size of the response, or 0
	releaseSlot   func() // nil unless the request holds a slot of Port.ExpensiveRequests
}

// ChargeMemory charges memory that the current request holds; see Client.ChargeConnection.
func (r *Resources) ChargeMemory(bytes int) {
	r.held.chargedBytes += int64(bytes)
	r.client.ChargeConnection(int64(bytes))
}

// ChargeDescription charges the memory of a part of a response whose size the request does not show. It returns an
// error once the connection has been closed, which happens if the tenant exceeds its share.
func (r *Resources) ChargeDescription(ctx context.Context, bytes int) error {
	r.ChargeMemory(bytes)
	return r.client.AwaitMemory(ctx)
}

// beginExpensiveRequest blocks until the tenant may execute another expensive request, or until ctx ends.
func (r *Resources) beginExpensiveRequest(ctx context.Context) error {
	release, err := r.expensiveRequests.Acquire(ctx, fair.Owner{Name: r.client.Session.Tenant})
	r.held.releaseSlot = release
	return err
}

// ReserveResponse reserves memory from the response budget until the response has been encoded. It blocks while
// other responses are unread, or until ctx ends. A request may call it only once.
func (r *Resources) ReserveResponse(ctx context.Context, bytes int64) error {
	if err := r.client.Shares.Responses.Reserve(ctx, bytes); err != nil {
		return err
	}
	r.held.reservedBytes += bytes
	return nil
}

// AwaitResponseBudget is like ReserveResponse for a response that only has to be encoded, and that has about the
// given size.
func (r *Resources) AwaitResponseBudget(ctx context.Context, sizeBytes int) error {
	r.held.frameBytes = sizeBytes + sizeBytes/16 // the margin is for the fields that the estimate omits
	return r.ReserveResponse(ctx, int64(r.held.frameBytes))
}

// Release releases the resources of the current request. It may be called repeatedly.
func (r *Resources) Release() {
	held := r.held
	r.held = heldResources{}
	if held.chargedBytes > 0 {
		r.client.Memory.Add(flow.MemoryConnections, -held.chargedBytes)
	}
	if held.reservedBytes > 0 {
		r.client.Shares.Responses.Release(held.reservedBytes)
	}
	if held.releaseSlot != nil {
		held.releaseSlot()
	}
}

// Distinct returns the first occurrence of each element. A request that repeats an element must not multiply the
// size of its response.
func Distinct[T comparable](all []T) (first []T) {
	seen := make(map[T]bool)
	for _, element := range all {
		if !seen[element] {
			seen[element] = true
			first = append(first, element)
		}
	}
	return first
}
