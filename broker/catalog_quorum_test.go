package broker

import (
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"strings"
	"sync"
	"testing"

	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/rbac"
)

// requestOverSocket sends an admin request as root and returns the status and the body.
func requestOverSocket(b *Broker, method, path, body string) (int, string, error) {
	request, err := http.NewRequest(method, "http://felix"+path, strings.NewReader(body))
	if err != nil {
		return 0, "", err
	}
	request.Header.Set("Content-Type", "application/json")
	response, err := socketClient(b).Do(request)
	if err != nil {
		return 0, "", err
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	return response.StatusCode, string(text), err
}

func socketClient(b *Broker) *http.Client {
	socket, _ := b.listeners.adminSocketPath()
	dial := func(ctx context.Context, _, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "unix", socket)
	}
	return &http.Client{Transport: &http.Transport{DialContext: dial, DisableKeepAlives: true}}
}

// Broker c misses several changes and then runs without a quorum. Its stale catalog would respond
// to each command with success, "not found" or a conflict, and each of those responses would be
// wrong.
func TestBrokerWithoutQuorumRejectsCatalogCommands(t *testing.T) {
	t.Parallel()
	f := newTestCluster(t, "a", "b", "c")
	stream := func(name string, shards uint32) model.StreamConfig {
		return model.StreamConfig{
			Tenant: DefaultName, Namespace: DefaultName, Name: name, Shards: shards,
		}
	}
	bar := rbac.Change{DenySubject: "cert:shop"}
	before := f.brokers["c"].catalog
	f.must(before.CreateStreamWithParents(f.ctx, stream("deleted", 1)))
	f.must(errorOf(before.Access.Change(f.ctx, root, DefaultName, bar)))
	f.stop("c")
	current := f.brokers["a"].catalog
	unbar := rbac.Change{DenySubject: "cert:shop", Remove: true}
	f.must(errorOf(current.Access.Change(f.ctx, root, DefaultName, unbar)))
	f.must(current.Streams.Delete(f.ctx, DefaultName, DefaultName, "deleted"))
	f.must(current.CreateStreamWithParents(f.ctx, stream("created", 1)))
	f.stop("a", "b")
	f.must(f.start("c"))
	c := f.brokers["c"]

	var commands sync.WaitGroup
	for name, command := range map[string]func() error{
		"bar again": func() error {
			return errorOf(c.catalog.Access.Change(f.ctx, root, DefaultName, bar))
		},
		"create again": func() error { return c.catalog.CreateStreamWithParents(f.ctx, stream("deleted", 1)) },
		"create different": func() error {
			_, _, err := c.catalog.CreateStream(f.ctx, stream("deleted", 2))
			return err
		},
		"delete": func() error {
			return c.catalog.Streams.Delete(f.ctx, DefaultName, DefaultName, "created")
		},
		"empty patch": func() error {
			return errorOf(c.catalog.Streams.Patch(f.ctx, DefaultName, DefaultName, "deleted", catalog.Patch{}))
		},
	} {
		commands.Go(func() {
			if err := command(); !errors.Is(err, catalog.ErrNoQuorum) {
				t.Errorf("%s: got %v, want ErrNoMajority", name, err)
			}
		})
	}
	const tenant = "/v1/tenants/default"
	const streams = tenant + "/namespaces/default/streams"
	for _, r := range []struct {
		method, path, body string
		status             int
	}{
		{"POST", tenant + "/refresh-tokens/revoke", `{"principal_id":"cert:shop"}`, 503},
		{"POST", tenant + "/keys", `{"name":"new","old_expires_in_seconds":1}`, 503},
		{"PATCH", streams + "/created", `{}`, 503},
		{"PATCH", streams + "/deleted", `{"shards":2}`, 503},
		{"GET", streams + "/created", "", 503},
		{"DELETE", streams + "/created/groups/workers", "", 503},
		{"POST", "/v1/placement/resume", "", 503},
		{"GET", tenant + "/rbac/why?subject=key:shop&action=tenant.manage&object=tenant:default", "", 503},
		// An operator needs these during an outage.
		{"GET", streams, "", 200},
		{"GET", "/v1/cluster", "", 200},
		{"POST", "/v1/cluster/local-denylist", `{"tenant_id":"default","subject":"key:x","denied":true}`, 200},
	} {
		commands.Go(func() {
			status, body, err := requestOverSocket(c, r.method, r.path, r.body)
			if err != nil || status != r.status {
				t.Errorf("%s %s: got %d %s (%v), want %d", r.method, r.path, status, body, err, r.status)
			}
		})
	}
	commands.Wait()
}

// A leader that is cut off has nothing to trim, but a newer leader may have accepted records.
func TestLeaderWithoutQuorumRejectsTrim(t *testing.T) {
	t.Parallel()
	f := newTestCluster(t, "a", "b", "c")
	names := []string{"durable", "memory"}
	for _, name := range names {
		f.must(f.brokers["a"].catalog.CreateStreamWithParents(f.ctx, model.StreamConfig{
			Tenant: DefaultName, Namespace: DefaultName, Name: name, Shards: 1, Durable: name == "durable",
		}))
	}
	f.moveLeadersTo("a")
	purge := func(want int) {
		var requests sync.WaitGroup
		for _, name := range names {
			requests.Go(func() {
				path := "/v1/tenants/default/namespaces/default/streams/" + name + "/trim"
				status, body, err := requestOverSocket(f.brokers["a"], "POST", path, `{"all":true}`)
				if err != nil || status != want {
					t.Errorf("%s: got %d %s (%v), want %d", name, status, body, err, want)
				}
			})
		}
		requests.Wait()
	}
	purge(http.StatusOK)
	f.stop("b", "c")
	purge(http.StatusServiceUnavailable)
}
