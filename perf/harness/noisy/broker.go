package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"felix/broker/api"
	"felix/broker/brokertest"
	"felix/broker/health"
	"felix/broker/rbac"
	"felix/core/pace"
	"felix/perf/harness/internal/scenario"
	"felix/perf/load"
)

const (
	namespace = "default"
	// requestTimeout limits every request that expects a response.
	requestTimeout = 5 * time.Second
	// setupTimeout limits the retries of a setup step that the broker rejects as over a quota.
	setupTimeout = time.Minute
)

// A testBroker is a felixd process in a memory cgroup.
type testBroker struct {
	*scenario.Run
	node             *scenario.Node
	process          *load.Process // of node; remains set after the node is stopped
	root             *api.Client   // uses the admin socket, which grants every permission
	peerAddr         string
	maxResidentBytes int64

	// stopWatchingMemory returns the peak resident memory in bytes.
	stopWatchingMemory func() int64
	// heapProfile is the path of the saved profile, or the reason why there is none. It is valid
	// after stopWatchingMemory.
	heapProfile string
}

// startBroker starts a broker, which is killed when the scenario ends.
func startBroker(r *scenario.Run) *testBroker {
	b := &testBroker{Run: r, peerAddr: r.FreeAddr()}
	b.node = r.StartNode(load.ProcessConfig{
		Command: append(r.NewMemoryCgroup(cgroupLimitBytes).Launcher(), r.Executable("felixd")),
		Args:    []string{"--auth", "tokens", "--peer-listen", b.peerAddr, "--kafka-listen", "127.0.0.1:0"},
		Env:     brokertest.DaemonEnv(),
	})
	b.process = b.node.Process()
	b.root = api.NewSocketClient(b.process.AdminSocket)
	b.root.Timeout = requestTimeout

	budgetBytes, ok := b.node.Metrics()["felix_memory_budget_bytes"]
	if !ok {
		r.Fatalf("the metrics do not include the memory budget")
	}
	if budgetBytes > cgroupLimitBytes/4 {
		r.Fatalf("the memory budget is %d MiB, so the broker has not detected its cgroup", budgetBytes/miB)
	}
	b.maxResidentBytes = budgetBytes*5/4 + fixedOverheadBytes
	b.watchMemory()
	return b
}

// watchMemory polls the peak resident memory, because the kernel forgets it when the process exits.
// For the same reason, it requests a heap profile as soon as the peak exceeds the limit.
func (b *testBroker) watchMemory() {
	ctx, cancel := context.WithCancel(b.Context())
	var tasks sync.WaitGroup
	var peakBytes int64
	saveProfile := sync.OnceFunc(func() { tasks.Go(b.saveHeapProfile) })
	tasks.Go(func() {
		for isLast := false; !isLast; {
			isLast = !pace.Sleep(ctx, 20*time.Millisecond)
			kilobytes, err := scenario.ProcessField(b.process.PID, "status", "VmHWM")
			if err != nil {
				return // The process has exited.
			}
			peakBytes = max(peakBytes, kilobytes*kiB)
			if peakBytes > b.maxResidentBytes {
				saveProfile()
			}
		}
	})
	b.stopWatchingMemory = func() int64 {
		cancel()
		tasks.Wait()
		return peakBytes
	}
}

func (b *testBroker) saveHeapProfile() {
	name := fmt.Sprintf("noisy-%s-%d.heap", strings.ReplaceAll(b.Name(), "/", "-"), b.process.PID)
	b.heapProfile = filepath.Join(*profileDir, name)
	if err := scenario.SaveProfile(b.Context(), b.root, "heap?gc=1", b.heapProfile); err != nil {
		b.heapProfile = fmt.Sprintf("not saved: %v", err)
	}
}

func (b *testBroker) isRunning() bool {
	select {
	case <-b.process.Exited():
		return false
	default:
		return true
	}
}

// await polls done until it returns true, the timeout expires or the broker exits.
func (b *testBroker) await(timeout time.Duration, done func() bool) {
	b.Poll(100*time.Millisecond, timeout, func() bool { return !b.isRunning() || done() })
}

// wait waits for d, or until the broker exits.
func (b *testBroker) wait(d time.Duration) { b.await(d, func() bool { return false }) }

// incidentalProblems can name a hostile tenant's stream, but ordinary applications cause them too.
// They do not tell the operator that the tenant is taking a shared resource.
var incidentalProblems = []health.Code{
	health.SubscriberLag, health.GroupStuck, health.RetentionOverrun, health.DiskFilling,
}

// findProblem returns the first problem that contains text, from the list that felix doctor prints.
// It returns nil if there is none, or if the broker does not respond.
func (b *testBroker) findProblem(text string) *health.Problem {
	var status health.Status
	if _, err := b.root.Do(b.Context(), http.MethodGet, "/v1/status?limit=0", nil, &status); err != nil {
		return nil
	}
	for _, problem := range status.Problems {
		encoded, err := json.Marshal(problem)
		b.Must(err)
		if !slices.Contains(incidentalProblems, problem.Code) && bytes.Contains(encoded, []byte(text)) {
			return &problem
		}
	}
	return nil
}

// retrySetup calls step until the broker no longer rejects it as over a quota, and returns its last
// error.
func (b *testBroker) retrySetup(step func() error) error {
	deadline := time.Now().Add(setupTimeout)
	for {
		err := step()
		if err == nil || classify(err) != countRejected || time.Now().After(deadline) {
			return err
		}
		if !pace.Sleep(b.Context(), 100*time.Millisecond) {
			return err
		}
	}
}

// tryPost sends a setup request through the admin socket.
func (b *testBroker) tryPost(path string, body, out any) error {
	return b.retrySetup(func() error {
		_, err := b.root.Do(b.Context(), http.MethodPost, path, body, out)
		return err
	})
}

// post is like tryPost, but an error ends the scenario.
func (b *testBroker) post(path string, body, out any) {
	if err := b.tryPost(path, body, out); err != nil {
		b.Fatalf("POST %s: %v", path, err)
	}
}

// A tenant is the name of a tenant and the API key that a client uses for it.
type tenant struct {
	name string
	key  string
}

func (t tenant) path() string          { return api.TenantPath(t.name) }
func (t tenant) namespacePath() string { return api.NamespacePath(t.name, namespace) }

// createTenant creates a tenant with a namespace and an administrator's key.
func (b *testBroker) createTenant(name string) tenant {
	t := tenant{name: name}
	b.post("/v1/tenants", api.Tenant{TenantID: name}, nil)
	_, err := b.root.Do(b.Context(), http.MethodGet, t.namespacePath(), nil, nil)
	if rejection, ok := errors.AsType[*api.Error](err); ok && rejection.Status == http.StatusNotFound {
		b.post(t.path()+"/namespaces", api.Namespace{Namespace: namespace}, nil)
	} else {
		b.Must(err)
	}
	t.key = b.createKey(t, "admin", "role:admin")
	return t
}

// createKey creates an API key and returns its secret. The key has no permissions if role is empty.
func (b *testBroker) createKey(t tenant, name, role string) string {
	var key api.Key
	b.post(t.path()+"/keys", api.KeyRequest{Name: name}, &key)
	if role != "" {
		b.post(t.path()+"/rbac/groupings", rbac.RoleBinding{User: key.Principal, Role: role}, nil)
	}
	return key.Key
}

func (b *testBroker) createStream(t tenant, name string, shards uint32, durable bool) {
	b.post(t.namespacePath()+"/streams", api.StreamRequest{Stream: name, Shards: &shards, Durable: &durable}, nil)
}

func (b *testBroker) createCache(t tenant, name string) {
	b.post(t.namespacePath()+"/caches", api.CacheRequest{Cache: name}, nil)
}

// newRESTClient returns a client of the admin listener that authenticates with key.
func (b *testBroker) newRESTClient(key string, transport *http.Transport) *api.Client {
	b.Cleanup(transport.CloseIdleConnections)
	return &api.Client{BaseURL: "http://" + b.process.Admin, Token: api.StaticToken(key), Transport: transport}
}
