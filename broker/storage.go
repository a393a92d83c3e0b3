package broker

import (
	"context"
	"encoding/json"

	"felix/broker/internal/backup/continuous"
	"felix/broker/internal/backup/cut"
	"felix/broker/internal/cluster/balancer"
	"felix/broker/internal/reclaim/purge"
)

// newStorageManager returns the manager behind `felix storage`. The store, catalog and cleaner must exist.
func (b *Broker) newStorageManager() *purge.Manager {
	local := &purge.Local{
		Name:    b.identity.Name,
		Dir:     b.dir,
		Store:   b.store,
		Hosts:   b.shardHosts,
		Catalog: b.catalog,
		Cleaner: b.cleaner,
		Node:    b.membership.Node,
	}
	return purge.New(purge.Config{Name: b.identity.Name, Broker: local, Now: b.config.Now, Logger: b.log})
}

// These aliases let a peerQuery embed several types that are named Query.
type (
	balancerQuery = balancer.Query
	cutQuery      = cut.Query
)

// A peerQuery is a query from another broker. The monitor handles a query in which no field is set.
type peerQuery struct {
	balancerQuery
	cutQuery
	purge.Query
	continuous.PeerQuery
	Invitations *invitationQuery `json:"invitations,omitempty"`
}

// handlePeerQuery passes another broker's query to the component that it addresses.
func (b *Broker) handlePeerQuery(ctx context.Context, body json.RawMessage) (any, error) {
	var query peerQuery
	if err := json.Unmarshal(body, &query); err != nil {
		return nil, err
	}
	if query.Invitations != nil {
		return b.membership.handleInvitationQuery(*query.Invitations), nil
	}
	if query.MeasureShards {
		return b.balancer.Measure()
	}
	if query.Archiver != nil {
		return b.handleArchiverQuery(ctx, *query.Archiver)
	}
	if query.Cut != nil {
		return b.cuts.Handle(ctx, *query.Cut)
	}
	if query.Storage != nil {
		return b.storage.Handle(ctx, *query.Storage)
	}
	return b.monitor.HandleQuery(ctx, body)
}
