package service

import (
	"cmp"
	"fmt"
	"slices"

	"felix/broker/internal/base/quota"
	"felix/netio"
	"felix/netio/flow"
)

// maxMemoryLabels limits the tenants whose memory the metrics show by name.
const maxMemoryLabels = 100

// NewListenerMemory returns a netio.Memory that charges the service's tenants; see netio.MemoryConfig.
func (s *Service) NewListenerMemory(weighDeliveries func(add func(*netio.Conn, *flow.Meter, int64))) *netio.Memory {
	tenants := s.Tenants()
	return netio.NewMemory(netio.MemoryConfig{
		Process:         tenants.Memory,
		Limit:           tenants.MemoryLimit,
		WeighDeliveries: weighDeliveries,
		OnEvict:         s.recordEviction,
	})
}

// recordEviction implements netio.MemoryConfig.OnEvict.
func (s *Service) recordEviction(meter *flow.Meter) (name string) {
	for _, tenant := range s.Tenants().Tenants() {
		if tenant.Memory == meter {
			tenant.RecordHit(quota.Memory)
			return tenant.Name
		}
	}
	return ""
}

// A TenantMemory is the memory of one tenant, of all kinds.
type TenantMemory struct {
	Name  string
	Bytes int64
}

// MemoryByTenant returns the tenants that hold memory, largest first.
func (s *Service) MemoryByTenant() (list []TenantMemory) {
	for _, tenant := range s.Tenants().Tenants() {
		if bytes := tenant.Memory.TotalBytes(); bytes > 0 {
			list = append(list, TenantMemory{tenant.Name, bytes})
		}
	}
	slices.SortFunc(list, func(a, b TenantMemory) int { return cmp.Compare(b.Bytes, a.Bytes) })
	return list
}

// emitMemoryMetrics emits the memory by tenant.
func (s *Service) emitMemoryMetrics(emit func(name string, value float64)) {
	const series = "felix_tenant_memory_bytes{tenant=%q}"
	var overflowBytes int64
	for i, tenant := range s.MemoryByTenant() {
		if i < maxMemoryLabels && tenant.Name != OverflowTenant {
			emit(fmt.Sprintf(series, tenant.Name), float64(tenant.Bytes))
		} else {
			overflowBytes += tenant.Bytes
		}
	}
	emit(fmt.Sprintf(series, OverflowTenant), float64(overflowBytes))
}
