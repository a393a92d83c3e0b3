package kafka

import (
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"net/http"
	"os/exec"
	"reflect"
	"slices"
	"strings"
	"testing"

	"felix/client/interop/kafka/drivers"
)

// Karapace is not published on PyPI, so the test cannot install it.
var karapaceProgram = flag.String("karapace", "", "path of an installed karapace 3; without it, its test is skipped")

// Karapace is a schema registry. Its instances store the schemas in a compacted topic, and elect their primary with
// a group protocol of their own. The second instance must take over when the primary is killed. A new instance must
// restore the schemas from the topic after compaction.
func TestKarapaceStoresSchemas(t *testing.T) {
	skipIfShort(t)
	if *karapaceProgram == "" {
		t.Skip("Karapace is not on PyPI; build it from source and set the flag -karapace")
	}
	t.Parallel()
	const id = `{"name": "id", "type": "long"}`
	const note = `{"name": "note", "type": "string", "default": ""}`
	const required = `{"name": "required", "type": "string"}`
	endpoint := startSecuredCluster(t)
	user := asUser(endpoint, "SCRAM-SHA-512")
	schemas := map[int]string{} // by ID
	register := func(r schemaRegistry, subject, schema string) {
		t.Helper()
		var registered struct{ ID int }
		r.request(http.MethodPost, "/subjects/"+subject+"/versions", map[string]string{"schema": schema}, &registered)
		if _, isTaken := schemas[registered.ID]; isTaken {
			t.Fatalf("two schemas have the ID %d", registered.ID)
		}
		schemas[registered.ID] = schema
	}

	primary := startKarapace(t, user)
	register(primary, "orders", avroRecord(id))
	standby := startKarapace(t, user)
	// Either instance can win the new election. The other instance forwards its writes to the winner.
	register(standby, "orders", avroRecord(id, note))
	var wide []string
	for i := range 2000 {
		wide = append(wide, fmt.Sprintf(`{"name": "field%d", "type": "long"}`, i))
	}
	register(primary, "wide", avroRecord(wide...))
	// The second setting supersedes the first setting in the topic.
	for _, level := range []string{"NONE", "FULL"} {
		primary.request(http.MethodPut, "/config/orders", map[string]string{"compatibility": level}, nil)
	}

	eventually(t, func() error {
		if standby.isPrimary() {
			primary, standby = standby, primary
		}
		if !primary.isPrimary() || standby.isPrimary() {
			return errors.New("the instances do not have exactly one primary")
		}
		return nil
	})
	primary.kill()
	register(standby, "payments", avroRecord(id, required))
	standby.kill()
	newTableClient(t, endpoint).compact("_schemas")

	restored := startKarapace(t, user)
	register(restored, "notes", avroRecord(note))
	for schemaID, want := range schemas {
		var got struct{ Schema string }
		restored.request(http.MethodGet, fmt.Sprint("/schemas/ids/", schemaID), nil, &got)
		var gotValue, wantValue any
		check(t, json.Unmarshal([]byte(got.Schema), &gotValue))
		check(t, json.Unmarshal([]byte(want), &wantValue))
		if !reflect.DeepEqual(gotValue, wantValue) {
			t.Errorf("schema %d is %.200s, want %.200s", schemaID, got.Schema, want)
		}
	}
	var versions []int
	restored.request(http.MethodGet, "/subjects/orders/versions", nil, &versions)
	var config struct{ CompatibilityLevel string }
	restored.request(http.MethodGet, "/config/orders", nil, &config)
	if !slices.Equal(versions, []int{1, 2}) || config.CompatibilityLevel != "FULL" {
		t.Errorf("orders has the versions %v and the level %s, want [1 2] and FULL", versions, config.CompatibilityLevel)
	}
	for schema, want := range map[string]bool{avroRecord(id): true, avroRecord(id, required): false} {
		var result struct {
			IsCompatible bool `json:"is_compatible"`
		}
		body := map[string]string{"schema": schema}
		restored.request(http.MethodPost, "/compatibility/subjects/orders/versions/latest", body, &result)
		if result.IsCompatible != want {
			t.Errorf("the compatibility of %s is %t, want %t", schema, result.IsCompatible, want)
		}
	}
}

// avroRecord returns the Avro schema of a record with the given fields.
func avroRecord(fields ...string) string {
	return `{"type": "record", "name": "Order", "fields": [` + strings.Join(fields, ", ") + `]}`
}

// A schemaRegistry is an instance of Karapace.
type schemaRegistry struct {
	*process
	t   *testing.T
	url string
}

func startKarapace(t *testing.T, e drivers.Endpoint) schemaRegistry {
	port := freePort(t)
	config, err := json.Marshal(map[string]any{
		"karapace_registry":   true,
		"port":                json.Number(port),
		"advertised_hostname": "127.0.0.1",
		"log_level":           "WARNING",
		"bootstrap_uri":       e.Brokers,
		"security_protocol":   "SASL_SSL",
		"ssl_cafile":          e.CAFile,
		"sasl_mechanism":      e.Mechanism,
		"sasl_plain_username": e.User,
		"sasl_plain_password": e.Password,
	})
	check(t, err)
	cmd := exec.Command(*karapaceProgram, writeFile(t, t.TempDir(), "karapace.json", string(config)))
	return schemaRegistry{start(t, "Karapace", cmd), t, "http://127.0.0.1:" + port}
}

// request repeats a request until it succeeds. The registry rejects requests while it starts or has no primary.
func (r schemaRegistry) request(method, path string, body, response any) {
	r.t.Helper()
	eventually(r.t, func() error {
		if r.hasExited() {
			r.t.Fatalf("Karapace has exited: %v", r.err)
		}
		return requestJSON(&http.Client{Timeout: waitTimeout}, method, r.url+path, body, response)
	})
}

func (r schemaRegistry) isPrimary() bool {
	var health struct {
		IsPrimary bool `json:"schema_registry_is_primary"`
	}
	r.request(http.MethodGet, "/_health", nil, &health)
	return health.IsPrimary
}
