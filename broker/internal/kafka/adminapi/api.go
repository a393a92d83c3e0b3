package adminapi

import (
	"time"

	"felix/broker/internal/catalog"
	"felix/broker/internal/kafka/connection"
	"felix/broker/internal/kafka/metadata"
	"felix/broker/internal/service"
	"felix/broker/internal/transaction/coordinator"
)

// API serves the administrative requests of a connection.
type API struct {
	Client       *connection.Client
	Resources    *connection.Resources
	ShareGroups  GroupSettings
	Transactions *coordinator.Coordinator
	Service      *service.Service
	Topology     *metadata.Topology
	Catalog      *catalog.Catalog

	// These functions are those of kafka.Config.
	IsAuthDisabled func() bool
	Now            func() time.Time
	Disk           func() (freeBytes, totalBytes int64, err error)
}
