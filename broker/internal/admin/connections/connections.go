// Package connections lists and closes the client connections of all brokers. It keeps no state: each query visits the
// listeners of every broker once, so its cost grows with the number of connections.
//
// # Threading
//
// A Directory is safe for concurrent use, but not on an event loop.
//
// # Formats
//
// Method is part of the peer protocol.
//
// # Limits
//
// A page has at most MaxPageSize items. A broker that does not respond within 2 s is reported as missing.
package connections

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"felix/broker/api"
	"felix/broker/internal/catalog"
	"felix/broker/internal/cluster"
	"felix/broker/internal/shard/route"
	"felix/broker/rbac"
)

// MaxPageSize is the largest Query.Limit.
const MaxPageSize = 1000

const peerTimeout = 2 * time.Second

// Method runs a Query on another broker.
var Method = route.Method[Query, Result]{Name: "connections"}

// A Query selects connections. An empty text matches all of them.
type Query struct {
	Tenant    string `json:"tenant,omitzero"`
	Principal string `json:"principal,omitzero"`
	Cursor    string `json:"cursor,omitzero"`
	Limit     int    `json:"limit,omitzero"`
	// CloseID selects the connection with this ID, and closes it.
	CloseID string `json:"close_id,omitzero"`
}

// A Result holds the first Query.Limit + 1 matches on one broker.
type Result struct {
	Items []api.Connection `json:"items,omitzero"`
	// IsShared reports that the connection was not closed, because tenants other than Query.Tenant use it.
	IsShared bool `json:"is_shared,omitzero"`
}

// An Entry is a local connection with one of its identities. Its Broker is empty.
type Entry struct {
	api.Connection
	IsShared bool // several tenants use the connection
	Close    func()
}

// FormatID returns the api.Connection.ID for a random number.
func FormatID(id uint64) string { return fmt.Sprintf("%016x", id) }

// A Directory finds the connections of a cluster. All fields are required.
type Directory struct {
	Name  string // of this broker
	Node  *cluster.LocalNode
	Local func() []Entry
}

func cursorOf(c api.Connection) string { return c.ID + " " + c.TenantID + " " + c.Principal }

func sortByCursor(items []api.Connection) {
	slices.SortFunc(items, func(a, b api.Connection) int {
		if a.ID != b.ID {
			return strings.Compare(a.ID, b.ID)
		}
		return strings.Compare(cursorOf(a), cursorOf(b))
	})
}

// Handle runs a query on this broker. It implements Method, and never fails.
func (d *Directory) Handle(_ context.Context, q Query) (result Result, _ error) {
	matches := func(wanted, text string) bool { return wanted == "" || wanted == text }
	for _, e := range d.Local() {
		if !matches(q.Tenant, e.TenantID) || !matches(q.Principal, e.Principal) || !matches(q.CloseID, e.ID) ||
			cursorOf(e.Connection) <= q.Cursor {
			continue
		}
		if q.CloseID != "" && q.Tenant != "" && e.IsShared {
			return Result{IsShared: true}, nil
		}
		if q.CloseID != "" {
			e.Close()
		}
		e.Broker = d.Name
		result.Items = append(result.Items, e.Connection)
	}
	sortByCursor(result.Items)
	result.Items = result.Items[:min(len(result.Items), max(q.Limit, 0)+1)]
	return result, nil
}

// queryAll runs a query on all brokers. It returns the sorted matches, and describes the brokers that have failed.
func (d *Directory) queryAll(ctx context.Context, q Query) (all Result, missing []string) {
	all, _ = d.Handle(ctx, q)
	if q.CloseID != "" && len(all.Items) > 0 {
		return all, nil
	}
	ctx, cancel := context.WithTimeout(ctx, peerTimeout)
	defer cancel()
	for r := range d.Node.CallAll(ctx, d.Node.Others(), Method, q) {
		if r.Err != nil {
			missing = append(missing, fmt.Sprintf("%s: %v", r.NodeName, r.Err))
		}
		all.Items = append(all.Items, r.Result.Items...)
		all.IsShared = all.IsShared || r.Result.IsShared
	}
	sortByCursor(all.Items)
	slices.Sort(missing)
	return all, missing
}

// List returns a page of connections. q.Limit must be from 1 to MaxPageSize. It blocks for up to 2 s.
func (d *Directory) List(ctx context.Context, q Query) api.ConnectionList {
	all, missing := d.queryAll(ctx, q)
	list := api.ConnectionList{Items: append([]api.Connection{}, all.Items...), Missing: missing}
	if len(list.Items) > q.Limit {
		list.Items = list.Items[:q.Limit]
		list.NextCursor = cursorOf(list.Items[q.Limit-1])
	}
	return list
}

// Close closes a connection of a tenant, or of any tenant if tenant is empty, and returns it. It blocks for up to 2 s.
// The error wraps rbac.ErrConflict or catalog.ErrNotFound, unless a broker has not responded.
func (d *Directory) Close(ctx context.Context, tenant, id string) (closed api.Connection, err error) {
	switch all, missing := d.queryAll(ctx, Query{Tenant: tenant, CloseID: id}); {
	case len(all.Items) > 0:
		return all.Items[0], nil
	case all.IsShared:
		return closed, fmt.Errorf("%w: other tenants also use connection %s; ask an operator to close it",
			rbac.ErrConflict, id)
	case len(missing) > 0:
		return closed, fmt.Errorf("look for connection %.40q on broker %s", id, missing[0])
	}
	return closed, fmt.Errorf("connection %w: %.40q; list the connections again", catalog.ErrNotFound, id)
}
