package kafka

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"felix/client/interop/kafka/drivers"
)

// A broker is a felixd process. The exported fields come from its ready file.
type broker struct {
	Kafka       string `json:"kafka"`
	AdminSocket string `json:"admin_socket"`
	CAFile      string `json:"ca_file"`

	dir     string
	args    []string
	process *process // nil after kill
}

// startBroker starts felixd on free loopback ports. At the end of the test, the broker must drain
// and exit with status 0.
func startBroker(t *testing.T, args ...string) *broker {
	t.Helper()
	// t.TempDir would make the path of the admin socket too long.
	dir, err := os.MkdirTemp("", "felix-kafka-")
	check(t, err)
	t.Cleanup(func() { os.RemoveAll(dir) })
	const anyPort = "127.0.0.1:0"
	b := &broker{dir: dir, args: []string{
		"--listen", anyPort, "--admin", anyPort, "--kafka-listen", anyPort,
		"--data", filepath.Join(dir, "data"), "--segment-bytes", "4 MiB",
	}}
	b.args = append(b.args, args...)
	b.start(t)
	return b
}

// start starts the broker's process and waits until it is ready.
func (b *broker) start(t *testing.T) {
	t.Helper()
	readyFile := filepath.Join(b.dir, "ready.json")
	check(t, os.RemoveAll(readyFile))
	cmd := exec.Command(felixd(t), append(b.args, "--ready-file", readyFile)...)
	// Keep felixd's context file out of the user's configuration directory.
	cmd.Env = environ("HOME="+b.dir, "XDG_CONFIG_HOME="+b.dir)
	p := start(t, "felixd", cmd)
	b.process = p
	t.Cleanup(func() {
		if b.process != p {
			return
		}
		if err := p.terminate(t); err != nil {
			t.Errorf("felixd: %v", err)
		}
	})
	eventually(t, func() error {
		if p.hasExited() {
			t.Fatal("felixd exited before it was ready")
		}
		content, err := os.ReadFile(readyFile)
		if err != nil {
			return err
		}
		return json.Unmarshal(content, b)
	})
}

// kill sends SIGKILL to the broker, which must be running.
func (b *broker) kill(t *testing.T) {
	t.Helper()
	if b.process.hasExited() {
		t.Fatalf("felixd has exited: %v", b.process.err)
	}
	b.process.kill()
	b.process = nil
}

// admin sends a request to the admin socket, which needs no credential.
func (b *broker) admin(method, path string, body, response any) error {
	dial := func(ctx context.Context, _, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "unix", b.AdminSocket)
	}
	client := &http.Client{Transport: &http.Transport{DialContext: dial, DisableKeepAlives: true}, Timeout: waitTimeout}
	return requestJSON(client, method, "http://localhost"+path, body, response)
}

// requestJSON sends body unless it is nil, and decodes the response unless response is nil.
func requestJSON(client *http.Client, method, url string, body, response any) error {
	var encoded bytes.Buffer
	if body != nil {
		if err := json.NewEncoder(&encoded).Encode(body); err != nil {
			return err
		}
	}
	request, err := http.NewRequest(method, url, &encoded)
	if err != nil {
		return err
	}
	request.Header.Set("Content-Type", "application/json")
	reply, err := client.Do(request)
	if err != nil {
		return err
	}
	defer reply.Body.Close()
	content, err := io.ReadAll(reply.Body)
	switch {
	case err != nil:
		return err
	case reply.StatusCode >= http.StatusMultipleChoices:
		return fmt.Errorf("%s %s: %s: %s", method, url, reply.Status, content)
	case response == nil:
		return nil
	}
	return json.Unmarshal(content, response)
}

// clusterSize is the number of brokers in a test cluster, and its replication factor.
const clusterSize = 3

// startCluster starts clusterSize brokers and waits until the cluster is stable.
func startCluster(t *testing.T, args ...string) []*broker {
	t.Helper()
	return startClusterWith(t, func() []string { return args })
}

// startRestartableCluster starts a cluster without TLS and authentication whose brokers keep their addresses
// across restarts. Each broker has a random loopback host, on which no other test takes its ports.
func startRestartableCluster(t *testing.T) []*broker {
	return startClusterWith(t, func() []string {
		host := fmt.Sprintf("127.%d.%d.%d", 1+rand.N(254), rand.N(256), 1+rand.N(254))
		return []string{
			"--listen", host + ":7300", "--advertise", host, "--kafka-listen", host + ":7292", "--kafka-tls=false",
		}
	})
}

// startClusterWith is like startCluster, and calls args once for each broker.
func startClusterWith(t *testing.T, args func() []string) []*broker {
	t.Helper()
	brokers := []*broker{startBroker(t, args()...)}
	for len(brokers) < clusterSize {
		var invitation struct{ Token string }
		request := map[string]any{"auto": true}
		check(t, brokers[0].admin(http.MethodPost, "/v1/cluster/invitations", request, &invitation))
		tokenFile := writeFile(t, t.TempDir(), "token", invitation.Token)
		brokers = append(brokers, startBroker(t, append([]string{"--join", tokenFile}, args()...)...))
	}
	brokers[clusterSize-1].awaitStableCluster(t)
	return brokers
}

func (b *broker) awaitStableCluster(t *testing.T) {
	t.Helper()
	eventually(t, func() error {
		var report struct{ Stable bool }
		err := b.admin(http.MethodGet, "/v1/cluster", nil, &report)
		if err == nil && !report.Stable {
			return errors.New("the cluster is not stable")
		}
		return err
	})
}

// endpointOf returns an endpoint without TLS and credentials.
func endpointOf(brokers ...*broker) drivers.Endpoint {
	var addresses []string
	for _, b := range brokers {
		addresses = append(addresses, b.Kafka)
	}
	return drivers.Endpoint{Brokers: strings.Join(addresses, ",")}
}

// startDevelopmentBroker starts a broker without TLS and authentication.
func startDevelopmentBroker(t *testing.T) drivers.Endpoint {
	return endpointOf(startBroker(t, "--kafka-tls=false"))
}

// startDevelopmentCluster starts a cluster without TLS and authentication.
func startDevelopmentCluster(t *testing.T) drivers.Endpoint {
	return endpointOf(startCluster(t, "--kafka-tls=false")...)
}

// startSecuredCluster starts a cluster that requires TLS and authentication. The endpoint has an
// API key with the role developer, in a tenant and a namespace that are not the default.
func startSecuredCluster(t *testing.T) drivers.Endpoint {
	brokers := startCluster(t, "--auth", "tokens")
	post := func(path string, body map[string]string, response any) {
		check(t, brokers[0].admin(http.MethodPost, "/v1/tenants"+path, body, response))
	}
	var created struct{ Key string }
	post("", map[string]string{"tenant_id": "shop"}, nil)
	post("/shop/namespaces", map[string]string{"namespace": "sales"}, nil)
	post("/shop/keys", map[string]string{"name": "app"}, &created)
	post("/shop/rbac/groupings", map[string]string{"user": "key:app", "role": "role:developer"}, nil)
	post("/shop/users", map[string]string{"name": "alice", "password": alicePassword}, nil)
	post("/shop/rbac/groupings", map[string]string{"user": "user:alice", "role": "role:admin"}, nil)

	var certificates string
	for _, b := range brokers {
		certificates += readFile(t, b.CAFile)
	}
	endpoint := endpointOf(brokers...)
	endpoint.CAFile = writeFile(t, t.TempDir(), "ca.pem", certificates)
	endpoint.Mechanism = "PLAIN"
	endpoint.User = "shop/sales"
	endpoint.Password = created.Key
	return endpoint
}

const alicePassword = "alices-secret"

// asUser returns an endpoint of startSecuredCluster with the credentials of a user that has the role admin.
func asUser(e drivers.Endpoint, mechanism string) drivers.Endpoint {
	e.Mechanism, e.User, e.Password = mechanism, e.User+"/alice", alicePassword
	return e
}

// forEachDeployment runs test against a development broker and against a secured cluster.
func forEachDeployment(t *testing.T, test func(*testing.T, drivers.Endpoint)) {
	t.Run("development broker", func(t *testing.T) { test(t, startDevelopmentBroker(t)) })
	t.Run("secured cluster", func(t *testing.T) { test(t, startSecuredCluster(t)) })
}
