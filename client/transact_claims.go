package client

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"felix/netio/wire"
)

// txClaims holds the leases that a transaction acknowledges, sorted by shard and offset.
type txClaims map[*Group][]*lease

func claimsByConsumer(leases map[*lease]struct{}) txClaims {
	claims := txClaims{}
	for l := range leases {
		claims[l.delivery.group] = append(claims[l.delivery.group], l)
	}
	for _, list := range claims {
		slices.SortFunc(list, func(a, b *lease) int {
			return cmp.Or(cmp.Compare(a.delivery.shard, b.delivery.shard), cmp.Compare(a.offset, b.offset))
		})
	}
	return claims
}

// encode returns one ack for each consumer and shard. It merges consecutive records of a delivery.
func (claims txClaims) encode() (acks []wire.TransactAck) {
	for g, leases := range claims {
		for i, l := range leases {
			if i == 0 || l.delivery.shard != leases[i-1].delivery.shard {
				acks = append(acks, wire.TransactAck{GroupScope: g.wireScope(l.delivery.shard)})
			}
			ack := &acks[len(acks)-1]
			if i == 0 || l.delivery != leases[i-1].delivery || l.offset != leases[i-1].offset+1 {
				ack.Ranges = append(ack.Ranges, wire.ClaimRange{DeliveryID: l.delivery.id, From: l.offset})
			}
			ack.Ranges[len(ack.Ranges)-1].RecordCount++
		}
	}
	return acks
}

// beginCommit postpones the cancellation of the claims' contexts. The broker rejects a renewal that arrives just
// after the commit, which would otherwise interrupt the wait for the commit's own response. beginCommit returns
// ErrStaleClaim if a lease is not open. The caller must call endCommit in either case.
func (claims txClaims) beginCommit() (err error) {
	for g, leases := range claims {
		g.mu.Lock()
		for _, l := range leases {
			l.runningCommits++
			if !l.open && err == nil {
				err = &Error{
					Op: transactOp, Stream: g.stream, Code: wire.CodeStaleClaim, Retry: RetryFatal,
					Message: fmt.Sprintf("the lease on offset %d of shard %d was already settled or lost",
						l.offset, l.delivery.shard),
				}
			}
		}
		g.mu.Unlock()
	}
	return err
}

// endCommit settles the leases after a commit, and otherwise reports the losses that beginCommit has postponed.
func (claims txClaims) endCommit(isCommitted bool) {
	for g, leases := range claims {
		g.mu.Lock()
		for _, l := range leases {
			l.runningCommits--
			if isCommitted {
				g.settleByTransaction(l)
			} else if l.hasPostponedLoss {
				g.markLeaseLost(l, "it ended during a transaction")
			}
		}
		if isCommitted {
			g.enqueueSettle(&settleRequest{}) // lets the broker send more records
		}
		g.unlockAndFlush(false)
	}
}

// settleByTransaction closes a lease whose record a transaction has acknowledged. The caller must hold g.mu.
func (g *Group) settleByTransaction(l *lease) {
	g.closeLease(l)
	l.finalSettleConfirmed = true
	l.isTransacted = true
	if !g.hasWorkerPool {
		l.cancelContext(context.Canceled)
		return
	}
	if g.transactedLeases == nil {
		g.transactedLeases = make(map[*lease]struct{})
	}
	if l.cancelCause == nil {
		g.transactedLeases[l] = struct{}{}
	}
}

// dropTransacted removes the results of records that a transaction has acknowledged, and ends their contexts.
func (g *Group) dropTransacted(results []handlerResult) []handlerResult {
	g.mu.Lock()
	defer g.mu.Unlock()
	return slices.DeleteFunc(results, func(result handlerResult) bool {
		l := result.lease
		if l.isTransacted {
			l.cancelContext(context.Canceled)
		}
		return l.isTransacted
	})
}
