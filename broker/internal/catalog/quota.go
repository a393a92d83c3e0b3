package catalog

// DefaultTenant is the tenant that every broker creates at its first start.
const DefaultTenant = "default"

// isShared reports whether the catalog has more than one tenant. DefaultTenant exists whether or
// not the operator wants it, so it counts only while it has a stream, a cache or access state.
func (st *State) isShared() bool {
	count := len(st.tenants.names)
	if t := st.tenants.byName[DefaultTenant]; t != nil && t.streamCount == 0 && t.access == nil {
		count--
	}
	return count > 1
}
