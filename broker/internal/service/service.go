package service

import (
	"sync/atomic"
	"time"

	"felix/broker/internal/base/quota"
	"felix/broker/internal/catalog"
	"felix/broker/internal/service/auth"
	"felix/broker/internal/transaction/coordinator"
	"felix/core"
)

// Config configures a Service.
type Config struct {
	// Cores provides the cores. The caller adds each core's Dispatcher to its loop before it starts
	// the group.
	Cores *core.Group
	// Catalog resolves names, stores the quotas that are set at run time, and keeps the audit trail.
	Catalog *catalog.Catalog
	// Tenants holds the usage of each tenant. It is the table that the shards use. If it is nil, the
	// Service uses the table of Catalog.
	Tenants *quota.Table
	// Sessions verifies credentials and provides permissions.
	Sessions *auth.Sessions
	// Now returns the cluster's wall-clock time, for token expiry and delivery times. It may jump.
	Now func() time.Time
	// LocalNow returns this broker's time, for audit events and rate limits. Nil means Now.
	LocalNow func() time.Time
	// Limits are the initial limits. Service.SetLimits replaces them.
	Limits Limits
	// Quotas apply to tenants that have no such limit in the catalog. Service.SetQuotas replaces them.
	Quotas QuotaConfig
	// FreeDiskBytes returns how many more bytes of records the shards that this broker serves can
	// store, or false if that is unknown. If it is nil, tenants have no fair share of the disk.
	FreeDiskBytes func() (int64, bool)
	// AutoCreateOnRead makes Session.ResolveExisting create a missing stream, as Session.Resolve does.
	AutoCreateOnRead bool
}

// A Service admits the requests of all client protocols and dispatches them to their shards. It is
// safe for concurrent use.
type Service struct {
	// Transactions coordinates transactions. It is set before the listeners start.
	Transactions *coordinator.Coordinator

	config             Config
	limits             atomic.Pointer[Limits]
	budgets            *Budgets
	compressors        *compressorPool
	catalog            *catalog.Catalog
	dispatchers        []*Dispatcher // indexed by core
	accounts           accountTable
	rejections         rejectionTable
	shedBeforeDispatch atomic.Uint64 // fire-and-forget publishes dropped before they reached a core
}

// New returns a Service. It returns an error if config.Quotas is invalid.
func New(config Config) (*Service, error) {
	if err := config.Quotas.Validate(); err != nil {
		return nil, err
	}
	if config.LocalNow == nil {
		config.LocalNow = config.Now
	}
	if config.Tenants == nil {
		config.Tenants = config.Catalog.Quotas.Table()
	}
	s := &Service{config: config, catalog: config.Catalog}
	s.limits.Store(new(config.Limits.WithDefaults()))
	s.budgets = newBudgets(s.Limits(), config.Tenants)
	s.compressors = newCompressorPool(len(config.Cores.Loops()), config.Tenants)
	s.accounts.init(config.Quotas, config.Tenants, config.Cores.NowOffCore, config.Catalog.Access.View)
	for _, loop := range config.Cores.Loops() {
		s.dispatchers = append(s.dispatchers, newDispatcher(s, loop))
	}
	return s, nil
}

// Tenants returns the table that holds the usage of each tenant.
func (s *Service) Tenants() *quota.Table { return s.config.Tenants }

// Dispatcher returns the dispatcher of a core. Add it to the core's loop before the pollers that
// write responses, so that Stats counts a request before the client receives its response.
func (s *Service) Dispatcher(id core.ID) *Dispatcher { return s.dispatchers[id] }

// directoryOf returns the directory of caches or that of streams.
func (s *Service) directoryOf(isCache bool) *catalog.Directory {
	if isCache {
		return &s.catalog.Caches
	}
	return &s.catalog.Streams
}
