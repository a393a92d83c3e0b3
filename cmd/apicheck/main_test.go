package main

import (
	"fmt"
	"os"
	"strings"
	"testing"
	"testing/fstest"
)

// sampleModule has the stable package pub and the unstable package inner.
var sampleModule = map[string]string{
	"go.mod": "module sample\ngo 1.27\n",
	"pub/pub.go": `package pub
		import "sample/inner"
		const Max = 10
		type Limits = inner.Bounds
		type Config struct { Name string "json:\"name\""; base }
		type base struct { Promoted int }
		type Sink interface { Write([]byte) }
		func Open(path string) (*Config, error)
		func Key[K ~string | ~[]byte](key K) {}
		// more`,
	"inner/inner.go": `package inner
		type Bounds struct { Bytes int32 }
		func (Bounds) Validate() error
		type Secret struct{ Hidden int }`,
}

const sampleOpenAPI = `{"openapi": "3.1.0", "info": {"title": "t", "version": "1"}, "paths": {"/v1/streams": {"post": {
	"parameters": [{"name": "cursor", "in": "query", "schema": {"type": "string"}}],
	"requestBody": {"content": {"application/json": {"schema": {
		"type": "object", "properties": {"durable": {"type": "boolean"}}}}}},
	"responses": {"201": {"content": {"application/json": {"schema": {"type": "object", "properties": {
		"items": {"type": "array", "items": {"type": "object", "properties": {"shards": {"type": "integer"}}}},
		"by_node": {"type": "object", "additionalProperties": {"type": "object", "properties": {"lag": {"type": "number"}}}}
	}}}}}}}}}}`

// sampleSnapshot describes the samples after the given replacements.
func sampleSnapshot(t *testing.T, oldAndNew ...string) (snapshot, error) {
	edit := strings.NewReplacer(oldAndNew...).Replace
	files := fstest.MapFS{}
	for name, text := range sampleModule {
		files[name] = &fstest.MapFile{Data: []byte(edit(text))}
	}
	root := t.TempDir()
	if err := os.CopyFS(root, files); err != nil {
		t.Fatal(err)
	}
	lines, err := describeGoAPI(root, []string{"./pub"})
	return snapshot{lines, []byte(edit(sampleOpenAPI))}, err
}

func TestCheckFailsOnlyForIncompatibleChanges(t *testing.T) {
	baseline := t.TempDir()
	released, err := sampleSnapshot(t)
	if err != nil {
		t.Fatal(err)
	}
	if err := released.record(baseline); err != nil {
		t.Fatal(err)
	}
	for _, tt := range []struct {
		name, old, new string
		want           string // part of the error, or "" for a compatible change
	}{
		{"new module path", "sample", "example.org/you/sample", ""},
		{"new function", "// more", "func Close()", ""},
		{"new field", "Bytes int32", "Bytes int32; Records int", ""},
		{"renamed parameter", "path string", "file string", ""},
		{"renamed target of an alias", "Bounds", "Sizes", ""},
		{"unreachable type", "Hidden int", "", ""},
		{"removed function", "func Open", "func open", "changed: pub.Open"},
		{"new parameter", "path string", "path string, more ...int", "changed: pub.Open"},
		{"constant", "Max = 10", "Max = 11", "changed: pub.Max"},
		{"JSON key", `\"name\"`, `\"title\"`, "changed: pub.Config.Name"},
		{"promoted field", "Promoted int", "", "changed: pub.Config.Promoted"},
		{"field behind an alias", "int32", "int64", "changed: pub.Limits.Bytes"},
		{"receiver behind an alias", "(Bounds)", "(*Bounds)", "changed: pub.Limits.Validate"},
		{"new interface method", "Write([]byte)", "Write([]byte); Flush()", "changed: pub.Sink"},
		{"narrower constraint", " | ~[]byte", "", "changed: pub.Key"},
		{"leak", "Bytes int32", "Bytes int32; All func() []*Secret", "alias:\ninner.Secret"},

		{"new request field", `"durable":`, `"x": {"type": "string"}, "durable":`, ""},
		{"new response field", `"shards":`, `"x": {"type": "string"}, "shards":`, ""},
		{"path", "/v1/streams", "/v1/topics", "POST /v1/streams"},
		{"method", `"post"`, `"put"`, "POST /v1/streams"},
		{"status", "201", "202", "201"},
		{"query parameter", "cursor", "after", "cursor"},
		{"request field", "durable", "stored", "durable"},
		{"type of a request field", "boolean", "integer", "durable"},
		{"response field", "shards", "partitions", "shards"},
		{"type of a response field", "integer", "string", "shards"},
		{"response field in a map", `"lag"`, `"delay"`, "lag"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			if !strings.Contains(fmt.Sprint(sampleModule, sampleOpenAPI), tt.old) {
				t.Fatalf("the samples do not contain %q", tt.old)
			}
			current, err := sampleSnapshot(t, tt.old, tt.new)
			if err == nil {
				err = current.check(baseline)
			}
			if (err == nil) != (tt.want == "") || !strings.Contains(fmt.Sprint(err), tt.want) {
				t.Errorf("got %v, want %q", err, tt.want)
			}
		})
	}
}
