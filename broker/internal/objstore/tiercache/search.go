package tiercache

import (
	"cmp"

	"felix/broker/internal/objstore/tier"
	"felix/wal/record"
)

// A search identifies the repeated lookups of one offset.
type search struct {
	top    tier.Ref // the entry of the directory's root
	offset record.Offset
}

// findBlock returns the loaded block that contains an offset of d, or requests the next node on the path to it. A request
// can evict the lists that have led to it, so a repeated search does not need them again. dispatch must follow.
func (c *Cache) findBlock(tenant string, d *tier.Directory, offset record.Offset) (*node, error) {
	s := search{offset: offset}
	block, err := d.FindBlock(func(e tier.Entry) ([]tier.Entry, error) {
		s.top = cmp.Or(s.top, e.Ref)
		list, reached := c.nodes[e.Ref], c.searches[s]
		if (list == nil || list.entries == nil) && reached != nil && reached.entry.Level < e.Level {
			return []tier.Entry{reached.entry}, nil
		}
		list, err := c.lookUpFor(s, tenant, e)
		if err != nil {
			return nil, err
		}
		c.setState(list, active)
		return list.entries, nil
	}, offset)
	if err != nil {
		return nil, err
	}
	return c.lookUpFor(s, tenant, block)
}

// lookUpFor is like lookUp, and remembers the first search that waits for the node.
func (c *Cache) lookUpFor(s search, tenant string, e tier.Entry) (*node, error) {
	loaded, err := c.lookUp(tenant, e)
	if n := c.nodes[e.Ref]; err != nil && n != nil && n.search == (search{}) {
		n.search = s
		c.searches[s] = n
	}
	return loaded, err
}
