package main

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"felix/broker"
)

// TestMigrateCheck reads a felix broker's Kafka listener with TLS and SCRAM.
func TestMigrateCheck(t *testing.T) {
	t.Parallel()
	socket := filepath.Join(t.TempDir(), "admin.sock")
	f := newFixture(t, broker.Config{AdminSocket: socket, Kafka: broker.KafkaConfig{Listen: "127.0.0.1:0"}})
	f.mustRun("", "stream", "create", "orders")
	check := func(args string, wantCode int, wantTexts ...string) {
		t.Helper()
		command := []string{"migrate", "check", f.broker.KafkaAddr().String(), "--kafka-ca", f.broker.CAFile()}
		code, stdout, stderr := runCommand(t.Context(), nil, "", append(command, strings.Fields(args)...)...)
		for _, want := range wantTexts {
			if code != wantCode || !strings.Contains(stdout+stderr, want) {
				t.Errorf("%s: exit code %d, want %d and %q:\n%s%s", args, code, wantCode, want, stdout, stderr)
			}
		}
	}
	check("", exitOK, "no authorizer", "Read 1 topic,")
	check("-o csv", exitOK, "result,kind,name,difference,next\ndiffers,ACL,")

	login := func(user, password string) string {
		file := filepath.Join(t.TempDir(), "client.properties")
		text := fmt.Sprintf("security.protocol=SASL_SSL\nsasl.mechanism=SCRAM-SHA-512\n"+
			"sasl.jaas.config=ScramLoginModule required username=%q password=%q;\n", user, password)
		if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		return "--command-config " + file
	}
	admin := func(stdin, command string) {
		f.mustRun(stdin, append(strings.Fields(command), "--admin", socket)...)
	}
	admin("secret\n", "user set alice --role admin")
	admin("secret\n", "user set bob")
	admin("", "access grant user:bob publisher --stream orders")
	check(login("alice", "secret"), exitOK, "user: alice\n  user: bob\n", "Read 1 topic,")
	check(login("bob", "secret"), exitDenied, "lacks DESCRIBE on the topic *", "group: any", "incomplete")
	check(login("bob", "wrong"), exitDenied, "SASL_AUTHENTICATION_FAILED")
}
