package kafka

import (
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/twmb/franz-go/pkg/kgo"
)

// Debezium takes a snapshot of a PostgreSQL table and then streams its changes. A new worker must resume at the
// offset that the first worker stored. Without that offset, it would take a second snapshot.
func TestDebeziumCapturesChanges(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	const topic = "shop.public.orders"
	const snapshotRows = 1000
	pluginPath := debeziumPluginPath(t)
	database := startPostgres(t)
	endpoint := startSecuredCluster(t)
	startWorker := func() connectWorker {
		return startConnectWorker(t, asUser(endpoint, "SCRAM-SHA-512"), "plugin.path="+pluginPath,
			// These are the values of Kafka's connect-distributed.properties.
			"key.converter=org.apache.kafka.connect.json.JsonConverter",
			"value.converter=org.apache.kafka.connect.json.JsonConverter",
			"offset.flush.interval.ms=10000")
	}

	var want, got []changeEvent
	insert := func(op string, first, end int) {
		var rows []string
		for id := first; id < end; id++ {
			rows = append(rows, fmt.Sprintf("(%d, repeat('x', %d))", id, noteBytes(id)))
			want = append(want, changeEvent{op, id, noteBytes(id)})
		}
		database.execute("INSERT INTO orders VALUES " + strings.Join(rows, ", "))
	}
	updateAndDelete := func(updated, deleted int) {
		database.execute(fmt.Sprintf("UPDATE orders SET note = 'paid' WHERE id = %d", updated))
		database.execute(fmt.Sprintf("DELETE FROM orders WHERE id = %d", deleted))
		want = append(want,
			changeEvent{"u", updated, len("paid")}, changeEvent{"d", deleted, 0}, changeEvent{"tombstone", deleted, 0})
	}
	consumer := newTableClient(t, endpoint, kgo.ConsumeTopics(topic)).client
	awaitEvents := func() {
		t.Helper()
		eventually(t, func() error {
			for _, r := range pollBriefly(consumer) {
				got = append(got, decodeChangeEvent(t, r))
			}
			if len(got) < len(want) {
				return fmt.Errorf("%s has %d of %d events", topic, len(got), len(want))
			}
			return nil
		})
		for i, event := range got {
			if i == len(want) || event != want[i] {
				t.Fatalf("event %d of %d is %v, want %v", i, len(got), event, want[i:min(i+1, len(want))])
			}
		}
	}

	database.execute("CREATE TABLE orders (id integer PRIMARY KEY, note text)")
	insert("r", 0, snapshotRows)
	database.execute("CLUSTER orders USING orders_pkey") // The snapshot reads the rows in their physical order.
	worker := startWorker()
	worker.configure("orders", map[string]string{
		"connector.class":   "io.debezium.connector.postgresql.PostgresConnector",
		"database.hostname": "127.0.0.1",
		"database.port":     database.port,
		"database.user":     "postgres",
		"database.dbname":   "postgres",
		"topic.prefix":      "shop",
		"plugin.name":       "pgoutput", // The default decoder is not part of PostgreSQL.
	})
	awaitEvents()
	insert("c", snapshotRows, snapshotRows+200)
	updateAndDelete(1, 2)
	awaitEvents()
	_ = worker.terminate(t) // The worker stores its offsets, and the JVM exits with status 143.

	insert("c", snapshotRows+200, snapshotRows+400)
	updateAndDelete(3, 4)
	startWorker()
	awaitEvents()
}

// noteBytes returns the size of a row's text. Most rows are small, some exceed a batch of the Java client, and a
// few are close to its default limit of 1 MiB for a request.
func noteBytes(id int) int {
	switch {
	case id%500 == 50:
		return 900_000
	case id%50 == 0:
		return 40_000
	}
	return id % 200
}

// A changeEvent summarizes a record of Debezium.
type changeEvent struct {
	op        string // "r" for a row of the snapshot, "c", "u", "d" or "tombstone"
	id        int
	noteBytes int // after the change
}

func decodeChangeEvent(t *testing.T, r *kgo.Record) changeEvent {
	var key struct{ Payload struct{ ID int } }
	check(t, json.Unmarshal(r.Key, &key))
	if r.Value == nil {
		return changeEvent{"tombstone", key.Payload.ID, 0}
	}
	var value struct {
		Payload struct {
			Op    string
			After struct{ Note string }
		}
	}
	check(t, json.Unmarshal(r.Value, &value))
	return changeEvent{value.Payload.Op, key.Payload.ID, len(value.Payload.After.Note)}
}

// A postgres is a PostgreSQL server with logical decoding. Its user "postgres" needs no password.
type postgres struct {
	t    *testing.T
	port string
}

// startPostgres starts a server with an empty database on a loopback port, and waits until it is ready.
func startPostgres(t *testing.T) postgres {
	t.Helper()
	// PostgreSQL does not run as root, and another user cannot enter t.TempDir.
	dir, err := os.MkdirTemp("", "felix-postgres-")
	check(t, err)
	t.Cleanup(func() { os.RemoveAll(dir) })
	var owner *syscall.Credential
	if os.Geteuid() == 0 {
		const unprivilegedID = 65534
		owner = &syscall.Credential{Uid: unprivilegedID, Gid: unprivilegedID}
		check(t, os.Chown(dir, unprivilegedID, unprivilegedID))
	}
	asOwner := func(name string, args ...string) *exec.Cmd {
		cmd := postgresCommand(t, name, args...)
		cmd.Dir = dir
		cmd.SysProcAttr = &syscall.SysProcAttr{Credential: owner}
		return cmd
	}
	output(t, waitTimeout, asOwner("initdb", "-D", dir, "-U", "postgres", "-A", "trust", "-E", "UTF8",
		"--no-locale", "--no-sync"))

	p := postgres{t, freePort(t)}
	server := start(t, "PostgreSQL", asOwner("postgres", "-D", dir, "-h", "127.0.0.1", "-p", p.port, "-k", dir,
		"-c", "wal_level=logical"))
	t.Cleanup(func() {
		// SIGQUIT stops the server at once. Unlike SIGKILL, it lets the server release its shared memory.
		_ = server.cmd.Process.Signal(syscall.SIGQUIT)
		_ = server.wait(t, waitTimeout)
	})
	eventually(t, func() error { return p.psql("SELECT 1").Run() })
	return p
}

// postgresCommand returns the command for a program of PostgreSQL. Debian keeps the server's programs outside PATH.
func postgresCommand(t *testing.T, name string, args ...string) *exec.Cmd {
	paths, err := filepath.Glob("/usr/lib/postgresql/*/bin/" + name)
	check(t, err)
	if len(paths) > 0 {
		name = slices.Max(paths)
	}
	requirePrograms(t, name)
	return exec.Command(name, args...)
}

func (p postgres) psql(statement string) *exec.Cmd {
	return postgresCommand(p.t, "psql", "-X", "-h", "127.0.0.1", "-p", p.port, "-U", "postgres", "-c", statement)
}

// execute runs an SQL statement in its own transaction.
func (p postgres) execute(statement string) {
	p.t.Helper()
	output(p.t, waitTimeout, p.psql(statement))
}
