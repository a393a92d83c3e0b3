package kafka

import (
	"context"

	"felix/broker/internal/base/fair"
	"felix/netio/flow"
)

// This file accounts for the memory and the CPU time of the requests that kmsg decodes.

const (
	// entryBytes is charged for each entry of a request. It covers the decoded entry, the state of its handler, and
	// its part of the response with an error message.
	entryBytes = 512
	// A request is expensive if it has more than maxCheapEntries entries, or if its response copies the state of
	// groups. A tenant executes up to maxExpensiveRequests of them at a time. The others wait without being decoded.
	maxCheapEntries, maxExpensiveRequests = 1024, 4
	// maxRegexMatches limits the regular expressions that a tenant evaluates at a time.
	maxRegexMatches = 1
)

// requestResources holds the resources of a connection's current request, which conn.releaseResources releases.
type requestResources struct {
	chargedBytes  int64  // charged to conn.memory
	reservedBytes int64  // reserved from the response budget
	frameBytes    int    // the expected size of the response, or 0
	releaseSlot   func() // nil unless the request holds a slot of Server.expensiveRequests

	// A request waits for the current cluster version at most once, with the result versionErr.
	hasAwaitedVersion bool
	versionErr        error
}

// awaitMemory blocks while the tenant exceeds its share of the broker's memory, or until ctx ends.
func (c *conn) awaitMemory(ctx context.Context) error {
	return c.server.service.Tenants().MemoryLimit.Await(ctx, c.session.Account.Usage.Memory)
}

// chargeMemory charges memory that the current request holds. If the tenant then exceeds its share, the broker
// closes the tenant's largest connections.
func (c *conn) chargeMemory(bytes int) {
	c.resources.chargedBytes += int64(bytes)
	c.memory.Add(flow.MemoryConnections, int64(bytes))
	c.server.service.Tenants().MemoryLimit.Check(c.session.Account.Usage.Memory)
}

// beginExpensiveRequest blocks until the tenant may execute another expensive request, or until ctx ends.
func (c *conn) beginExpensiveRequest(ctx context.Context) error {
	release, err := c.server.expensiveRequests.Acquire(ctx, fair.Owner{Name: c.session.Tenant})
	c.resources.releaseSlot = release
	return err
}

// reserveResponse reserves memory from the response budget until the response has been encoded. It blocks while
// other responses are unread, or until ctx ends. A request may call it only once.
func (c *conn) reserveResponse(ctx context.Context, bytes int64) error {
	if err := c.shares.Responses.Reserve(ctx, bytes); err != nil {
		return err
	}
	c.resources.reservedBytes += bytes
	return nil
}

// awaitResponseBudget is like reserveResponse for a response that only has to be encoded, and that has about the
// given size.
func (c *conn) awaitResponseBudget(ctx context.Context, sizeBytes int) error {
	c.resources.frameBytes = sizeBytes + sizeBytes/16 // the margin is for the fields that the estimate omits
	return c.reserveResponse(ctx, int64(c.resources.frameBytes))
}

// releaseResources releases the resources of the current request. It may be called repeatedly.
func (c *conn) releaseResources() {
	held := c.resources
	c.resources = requestResources{}
	if held.chargedBytes > 0 {
		c.memory.Add(flow.MemoryConnections, -held.chargedBytes)
	}
	if held.reservedBytes > 0 {
		c.shares.Responses.Release(held.reservedBytes)
	}
	if held.releaseSlot != nil {
		held.releaseSlot()
	}
}
