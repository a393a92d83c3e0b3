package flx

import (
	"io"
	"log/slog"
	"time"

	"felix/broker/internal/service"
	"felix/core"
	"felix/netio/sockets"
)

// Config configures a Server. Fields that also exist in broker.Config are documented there.
type Config struct {
	// Group holds the cores' event loops.
	Group *core.Group
	// Service admits the requests and dispatches them to their shards.
	Service *service.Service
	// Node provides the addresses of the brokers.
	Node Node

	Network   sockets.Network // nil selects sockets.OS
	Advertise string
	// NodeID names this broker to clients; cores are NodeID.0, NodeID.1, ... Empty means "felix".
	NodeID string
	// ClusterID lets clients verify which cluster they have reached; see wire.BrokerIdentity.
	ClusterID string

	Now func() time.Time // wall clock, used to compute the lag of subscriptions

	Rand        io.Reader // source of producer IDs and client secrets; nil means crypto/rand
	DrainLinger time.Duration
	Logger      *slog.Logger
}
