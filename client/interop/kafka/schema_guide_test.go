package kafka

import (
	"crypto/rand"
	"encoding/json"
	"flag"
	"fmt"
	"net/http"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

const (
	schemaGuidePage    = repositoryRoot + "/docs/guides/kafka/schemas.md"
	schemaGuideCompose = repositoryRoot + "/docs/guides/kafka/schemas.compose.yaml"
)

var (
	composeProgram = flag.String("compose", "", "path of docker-compose, which needs no Docker engine for the test")
	kafdropJar     = flag.String("kafdrop", "", "absolute path of the jar of Kafdrop 4")
	karapacePython = flag.String("karapace-python", "",
		"absolute path of a Python interpreter with Karapace 6 and confluent-kafka[avro]")
)

// The services of the guide's Compose file run as processes, with free loopback ports and temporary paths. Kafdrop
// must decode the record of the guide's program.
func TestSchemaGuideDecodesAvro(t *testing.T) {
	skipIfShort(t)
	if *composeProgram == "" || *kafdropJar == "" || *karapacePython == "" {
		t.Skip("Karapace is not on PyPI; build it and Kafdrop from source, and set -compose, -kafdrop and -karapace-python")
	}
	t.Parallel()
	dir := t.TempDir()
	key := rand.Text() + rand.Text() // Base32 has no 0, so the replacements below cannot alter the key.
	local := strings.NewReplacer(
		"0.0.0.0", "127.0.0.1", "9092", freePort(t), "8081", freePort(t), "9000", freePort(t),
		"/run/felix", dir, "/run/secrets", dir, "/etc", dir,
	).Replace

	var compose struct {
		Services map[string]struct{ Environment map[string]string }
		Configs  map[string]struct{ Content string }
	}
	config := exec.Command(*composeProgram, "-f", schemaGuideCompose, "config", "--format", "json")
	config.Env = environ("FELIX_VERSION=test", "FELIX_ADMIN_KEY="+key)
	check(t, json.Unmarshal([]byte(local(output(t, waitTimeout, config))), &compose))
	writeFile(t, dir, "admin-key", key)
	writeFile(t, dir, "kafka.properties", compose.Configs["kafdrop"].Content)
	startService := func(name, healthURL string, cmd *exec.Cmd) {
		cmd.Dir = dir
		cmd.Env = environ("HOME="+dir, "XDG_CONFIG_HOME="+dir)
		for variable, value := range compose.Services[name].Environment {
			cmd.Env = append(cmd.Env, variable+"="+value)
		}
		service := start(t, name, cmd)
		eventually(t, func() error {
			if service.hasExited() {
				t.Fatalf("%s has exited: %v", name, service.err)
			}
			return requestJSON(&http.Client{Timeout: waitTimeout}, http.MethodGet, healthURL, nil, nil)
		})
	}
	admin := "127.0.0.1:" + freePort(t)
	startService("felix", "http://"+admin+"/ready", exec.Command(felixd(t),
		"--listen", "127.0.0.1:0", "--admin", admin, "--auth", "tokens", "--data", filepath.Join(dir, "data")))
	startService("kafdrop", local("http://localhost:9000/"), exec.Command("java", "-jar", *kafdropJar))
	startService("karapace", local("http://localhost:8081/_health"), exec.Command(*karapacePython, "-m", "karapace"))

	blocks := map[string]string{} // by language
	for _, block := range codeBlock.FindAllStringSubmatch(readFile(t, schemaGuidePage), -1) {
		blocks[block[1]] = strings.TrimSpace(block[2])
	}
	produce := exec.Command(*karapacePython, "-c", local(blocks["python"]))
	produce.Dir = dir
	produce.Env = environ("FELIX_ADMIN_KEY=" + key)
	if got := output(t, waitTimeout, produce); got != "delivered\n" {
		t.Fatalf("the producer printed %q, want delivered", got)
	}

	url := local("http://localhost:9000/topic/orders/allmessages")
	eventually(t, func() error {
		response := output(t, waitTimeout, exec.Command("curl", "-sSf", "-H", "Accept: application/json", url))
		var records []struct{ Key, Message string }
		check(t, json.Unmarshal([]byte(response), &records))
		if len(records) == 0 {
			return fmt.Errorf("GET %s: no records", url)
		}
		if len(records) != 1 || records[0].Key != "alice" || records[0].Message != blocks["text"] {
			t.Errorf("Kafdrop returned %s, want the key alice and the value %s", response, blocks["text"])
		}
		return nil
	})
}
