package unstable

import (
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
)

// A Broker is a *broker.Broker, or a type that embeds one.
type Broker interface{ internals() Internals }

// Internals holds the functions through which this package accesses a running broker.
type Internals struct {
	Catalog            func() *catalog.Catalog
	Stats              func() Stats
	SubscriptionStates func() map[string]int64
	Summary            func() Summary
	AdvanceUptime      func(time.Duration)
}

// A Handle implements Broker.
type Handle struct{ functions Internals }

// NewHandle returns the Handle that a broker embeds.
func NewHandle(functions Internals) Handle { return Handle{functions} }

func (h *Handle) internals() Internals { return h.functions }

type (
	// StreamPatch is the argument of catalog.Directory.Patch.
	StreamPatch = catalog.Patch
	// StreamSettings holds the changeable settings of a stream, for StreamPatch.Update.
	StreamSettings = model.Settings
	// Retention is the type of StreamSettings.Retention.
	Retention = model.Retention
)

// Catalog returns the broker's metadata store.
func Catalog(b Broker) *catalog.Catalog { return b.internals().Catalog() }

// ReadStats returns a snapshot of the broker's counters.
func ReadStats(b Broker) Stats { return b.internals().Stats() }

// SubscriptionStates returns the number of open subscriptions in each of the states joining, live,
// catching_up, blocked, blocked_by_peer and ended.
func SubscriptionStates(b Broker) map[string]int64 { return b.internals().SubscriptionStates() }

// AdvanceUptime moves the broker's monotonic clock forward by d, for tests. The caller must move Config.Now by the
// same amount. The timers of the event loops follow that clock, but the timers of package time do not.
func AdvanceUptime(b Broker, d time.Duration) { b.internals().AdvanceUptime(d) }

// A Summary holds the short descriptions that felixd prints when it has started.
type Summary struct {
	Auth        string // whether clients need a token
	Certificate string // the origin and expiry of the certificate
	Durability  string // the guarantee of an acknowledgement in the default fsync mode
}

// Summarize describes the broker's current configuration.
func Summarize(b Broker) Summary { return b.internals().Summary() }
