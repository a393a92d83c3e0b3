package cluster

import (
	"felix/broker/health"
)

// AddFaults appends the node's own faults to those of the broker's other components. It marks the latter as critical
// on a standalone broker, which has no replica to fail over to.
func (l *LocalNode) AddFaults(faults []health.Fault) []health.Fault {
	n := l.member()
	for i := range faults {
		faults[i].Critical = n == nil
	}
	if n == nil {
		return faults
	}
	return append(faults, n.Faults()...)
}

// FillHealthStatus calls Node.FillHealthStatus in a cluster.
func (l *LocalNode) FillHealthStatus(s *health.Status) {
	if n := l.member(); n != nil {
		n.FillHealthStatus(s)
	}
}

// EmitMetrics calls Node.EmitMetrics in a cluster.
func (l *LocalNode) EmitMetrics(emit func(name string, value float64)) {
	if n := l.member(); n != nil {
		n.EmitMetrics(emit)
	}
}

// IsOutdated is like Node.IsOutdated.
func (l *LocalNode) IsOutdated() bool {
	n := l.member()
	return n != nil && n.IsOutdated()
}
