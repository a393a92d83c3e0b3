package admin

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"felix/broker/api"
	"felix/broker/health"
	"felix/broker/internal/base/txn"
	"felix/broker/internal/cluster"
	"felix/broker/internal/shard"
	"felix/broker/internal/transaction/coordinator"
	"felix/core/pace"
	"felix/replicate/placement"
)

const (
	// tornSearchTimeout limits how long the preview of a recovery reads logs.
	tornSearchTimeout = 20 * time.Second
	// maxTornIDs and maxTornParticipants limit the transactional IDs in a preview, and the participants of each.
	maxTornIDs, maxTornParticipants = 10_000, 100
)

// findTornTransactions adds the transactions that a planned recovery may tear to its result. A failure only adds a
// notice, because it must not prevent the recovery.
func (s *Server) findTornTransactions(
	ctx context.Context, n cluster.Recoverer, step *placement.Step, result *api.CommandResult,
) {
	var shards []*shard.Shard
	for _, lane := range s.config.Node.Layout().DataLanes() {
		shards = append(shards, s.config.Catalog.Lanes.ShardsIn(lane.ID)...)
	}
	shards = slices.DeleteFunc(shards, func(sh *shard.Shard) bool { return !sh.Stream().Config.Durable })
	ctx, cancel := context.WithTimeout(ctx, tornSearchTimeout)
	defer cancel()
	var ranges []coordinator.TornRange
	coordinator := s.config.Service.Transactions
	logs, err := n.SurvivingLogs(ctx, step, shards)
	if err == nil {
		ranges, err = coordinator.FindTorn(ctx, logs, shards)
	}
	restartsEmpty := func(l placement.Lane) bool { return l.BootstrapEmpty && l.ID != cluster.CatalogLane }
	var notices []string
	if len(ranges) > maxTornIDs {
		notices = append(notices, fmt.Sprintf("%d further transactional IDs are affected", len(ranges)-maxTornIDs))
	}
	isInUse := coordinator.IsInUse() || len(ranges) > 0
	if isInUse && slices.ContainsFunc(step.Lanes, restartsEmpty) {
		notices = append(notices, "all earlier transactions lose their parts in the lanes that restart empty")
	}
	if isInUse && err != nil {
		notices = append(notices, "further transactions may be affected: "+err.Error())
	}
	result.TransactionsNotice = strings.Join(notices, "; ")
	for _, torn := range ranges[:min(len(ranges), maxTornIDs)] {
		item := api.TornTransactions{
			Tenant: torn.Key.Tenant, Namespace: torn.Key.Namespace, ID: torn.Key.Name, Native: torn.Key.IsNative,
			Principal: torn.Principal, First: torn.First, Last: torn.Last,
		}
		for _, p := range torn.Participants[:min(len(torn.Participants), maxTornParticipants)] {
			item.Participants = append(item.Participants, s.describeTornParticipant(p))
		}
		result.Transactions = append(result.Transactions, item)
	}
}

func (s *Server) describeTornParticipant(p coordinator.TornParticipant) string {
	text := fmt.Sprintf("shard %d of a deleted or lost stream", p.Shard)
	if stream := s.config.Catalog.LiveStreamByID(p.Stream); stream != nil {
		text = stream.ShardName(p.Shard)
	}
	switch p.Kind {
	case txn.Offsets:
		text = fmt.Sprintf("offsets of group %q", p.Group)
	case txn.Claims:
		text = "acknowledgements in " + text
	}
	if p.HasRecords {
		text += fmt.Sprintf(", from offset %d on", p.FirstOffset)
	}
	if p.IsIncomplete {
		text += ": may be lost"
	}
	return text
}

// awaitNewStatus waits until the cached status has been evaluated again. After a recovery, the earlier status would
// advise starting the brokers that must never run again.
func (s *Server) awaitNewStatus(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, 2*health.EvaluationInterval)
	defer cancel()
	before := s.config.Health.Status(ctx).Time
	for s.config.Health.Status(ctx).Time.Equal(before) {
		if !pace.Sleep(ctx, 20*time.Millisecond) {
			return
		}
	}
}
