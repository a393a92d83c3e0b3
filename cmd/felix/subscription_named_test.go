package main

import (
	"strings"
	"testing"

	"felix/broker"
	"felix/core/golden"
)

// TestNamedSubscriptionScenario runs the commands for named subscriptions and compares their output with
// a golden file.
func TestNamedSubscriptionScenario(t *testing.T) {
	t.Parallel()
	f := newFixture(t, broker.Config{AutoCreate: broker.Off})
	var text strings.Builder
	step := f.transcriptRunner(&text)
	step("", "stream", "create", "orders", "--retention-settled", "subscription:archive")
	step("", "subscription", "ls", "orders", "--named")
	step("", "pub", "orders", "one", "two", "three")
	step("", "sub", "orders", "--name", "report", "--count", "2")
	step("", "subscription", "show", "orders", "report")
	step("", "sub", "orders", "--name", "report", "--until-end")
	step("", "sub", "orders", "--name", "new", "--from", "latest", "--until-end")
	step("", "sub", "orders", "--name=", "--until-end")
	step("", "subscription", "ls", "orders", "--named")
	step("", "group", "ls", "orders")
	step("", "group", "rm", "orders", "subscription:report", "--yes")
	step("", "subscription", "reset", "orders", "report", "--to", "9")
	step("", "subscription", "reset", "orders", "report", "--to", "1")
	step("", "sub", "orders", "--name", "report", "--count", "1")
	step("", "subscription", "rm", "orders", "report", "--yes")
	step("", "subscription", "rm", "orders", "report", "--yes")
	golden.Check(t, "testdata/named_subscriptions.txt", f.maskAddresses(text.String()))
}
