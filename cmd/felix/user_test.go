package main

import (
	"encoding/base64"
	"fmt"
	"strings"
	"testing"

	"felix/broker/rbac"
	"felix/broker/unstable"
)

func TestUserCommands(t *testing.T) {
	f := newAccessFixture(t)
	run := func(stdin, command string, wantCode int, wantText string) {
		t.Helper()
		args := append(strings.Fields(command), "--token", operatorKey)
		code, stdout, stderr := runCommand(t.Context(), f.environ, stdin, args...)
		if code != wantCode || !strings.Contains(stdout+stderr, wantText) {
			t.Errorf("felix %s: exit code %d, want %d and %q:\n%s%s", command, code, wantCode, wantText, stdout, stderr)
		}
	}
	run("secret\n", "user set alice --role publisher", 0, "SCRAM-SHA-256 and SCRAM-SHA-512")
	run("", "access why user:alice publish orders", 0, "yes:")
	run("", "access why alice subscribe orders", 0, "no:")
	run("", "access grant alice kafka.topic.read --object topic:default/default/ord*", 0, "")
	run("", "access grant alice kafka.group.read --object kafka-group:default/default/g", 0, "")
	run("", "access why alice subscribe orders", 0, "yes, with Kafka clients only: user:alice has kafka.topic.read")
	run("", "access why alice kafka.topic.write orders", 0, "yes: role:publisher has stream.publish")
	run("", "access why alice consume orders/g", 0, "yes: user:alice has kafka.topic.read")
	run("", "access why alice consume orders/other", 0, "no:")
	run("", "access grant alice admin", 0, "user:alice has role:admin")
	run("", "quota set alice --publish-bytes 2MiB", 0, "2.0 MiB/s for publishes and default for deliveries")
	run("", "quota set alice --deliver-bytes unlimited", 0, "2.0 MiB/s for publishes and unlimited for deliveries")
	run("", "quota ls", 0, "user:alice")
	run("", "quota rm alice", 0, "default for publishes")
	run("", "quota rm nobody", exitNotFound, "no key:nobody and no user:nobody")
	alice := user{t: t, environ: append(f.environ, "FELIX_USER=alice", "FELIX_PASSWORD=secret")}
	alice.run(exitOK, "pub orders hello")
	if list := alice.run(exitOK, "connection ls --identity alice"); !strings.Contains(list, "user:alice") {
		t.Errorf("the connections are:\n%s", list)
	}
	alice.run(exitDenied, "connection ls --all-tenants")
	run("", "connection close 12", exitNotFound, "connection not found")
	run("", "key create alice", 0, "")
	run("", "access deny alice", exitUsage, "both a key and a user")
	run("\n", "user set alice", exitUsage, "is empty")

	key := func(text string, size int) string {
		return base64.StdEncoding.EncodeToString([]byte(strings.Repeat(text, size)))
	}
	zooKeeper := fmt.Sprintf("SCRAM-SHA-256=salt=c2FsdA==,stored_key=%s,server_key=%s,iterations=8192\n",
		key("a", 32), key("b", 32))
	kraft := fmt.Sprintf(`| offset: 7 payload: {"type":"USER_SCRAM_CREDENTIAL_RECORD","version":0,"data":{"name":"bob",`+
		`"mechanism":2,"salt":"c2FsdA==","storedKey":"%s","serverKey":"%s","iterations":4096}}`,
		key("c", 64), key("d", 64))
	run(zooKeeper+kraft, "user import bob", 0, "SCRAM-SHA-256 and SCRAM-SHA-512")
	run(kraft, "user import carol", exitUsage, `belongs to user "bob"`)
	run("salt=c2FsdA==", "user import carol", exitUsage, "lacks")
	credentials := unstable.Catalog(f.broker).Access.Tenant("default").Users["bob"].Credentials
	short, long := credentials[rbac.SCRAMSHA256], credentials[rbac.SCRAMSHA512]
	got := fmt.Sprintf("%d %s %.1s%.1s %d %.1s%.1s", short.Iterations, short.Salt, short.StoredKey, short.ServerKey,
		long.Iterations, long.StoredKey, long.ServerKey)
	if got != "8192 salt ab 4096 cd" {
		t.Errorf("the imported credentials are %s", got)
	}

	run("", "user ls", 0, "user:bob")
	run("", "user rm bob", 0, "removed user bob")
	run("", "user rm bob", exitNotFound, "bob")
}
