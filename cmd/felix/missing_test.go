package main

import (
	"strings"
	"testing"

	"felix/broker"
)

// The broker auto-creates streams and caches here. Most of the commands also exercise a REST operation.
func TestCommandsDoNotCreateMissingObjects(t *testing.T) {
	t.Parallel()
	f := newFixture(t, broker.Config{})
	u := user{t: t, environ: f.environ}
	u.run(exitOK, "stream create jobs --shards 2")
	u.run(exitOK, "pub jobs one")
	for _, line := range []string{
		"group reset jobs typo1 --to latest",
		"group reset jobs typo2 --to 0 --shard 1",
		"group show jobs typo",
		"group rm jobs typo --yes",
		"group dead-letters ls jobs typo",
		"group dead-letters redrive jobs typo --all",
		"group dead-letters redrive jobs typo --offset 0 --shard 0",
		"group dead-letters discard jobs typo --offset 0 --shard 0",
		"subscription reset jobs typo1 --to latest",
		"subscription show jobs typo",
		"subscription rm jobs typo --yes",
		"group create typo g",
		"group reset typo g --to latest",
		"group ls typo",
		"subscription ls typo",
		"subscription reset typo s --to latest",
		"stream show typo",
		"stream set typo --shards 2",
		"stream trim typo --before 1h",
		"stream clear typo --yes",
		"stream rm typo --yes",
		"sub typo --until-end",
		"shard move typo 0 --core 0",
		"cache show typo",
		"cache rm typo --yes",
		"cache get typo1 k",
		"cache keys rm typo2 k",
		"cache keys ls typo3",
		"counter get typo4 k",
		"counter rm typo5 k",
		"counter ls typo6",
		"tenant show typo",
		"tenant rm typo --yes",
		"tenant quota typo --streams 5",
		"key rotate typo",
		"key rm typo",
		"issuer rm https://typo.example.org",
	} {
		u.run(exitNotFound, "%s", line)
	}
	for _, line := range []string{
		"group ls jobs", "subscription ls jobs --named", "stream ls", "cache ls", "tenant ls", "key ls", "issuer ls",
	} {
		if list := u.run(exitOK, "%s", line); strings.Contains(list, "typo") {
			t.Errorf("felix %s:\n%s", line, list)
		}
	}
	u.run(exitOK, "subscription reset jobs report --to latest --create")
	u.run(exitOK, "subscription reset jobs report --to earliest")
}

func TestCacheCommandsReportMissingCacheWithoutAdminListener(t *testing.T) {
	t.Parallel()
	f := newFixture(t, broker.Config{})
	u := user{t: t, environ: f.environ}
	for _, line := range []string{
		"cache get typo1 k", "cache keys rm typo2 k", "cache keys ls typo3",
		"counter get typo4 k", "counter rm typo5 k", "counter ls typo6",
	} {
		u.run(exitNotFound, "%s --admin 127.0.0.1:1", line)
	}
	if list := u.run(exitOK, "cache ls"); strings.Contains(list, "typo") {
		t.Errorf("caches were created:\n%s", list)
	}
}

func TestCacheCommandsWithOnlyWritePermission(t *testing.T) {
	t.Parallel()
	f := newFixture(t, broker.Config{})
	u := user{t: t, environ: f.environ}
	keyFile := t.TempDir() + "/key"
	u.run(exitOK, "cache put c k v")
	socket := f.broker.ReadyInfo().AdminSocket
	u.run(exitOK, "key create writer --role cache.write --cache c --out %s --admin %s", keyFile, socket)
	for _, want := range []string{"deleted k", "key k does not exist"} {
		if got := u.run(exitOK, "cache keys rm c k --key-file %s", keyFile); !strings.Contains(got, want) {
			t.Errorf("cache keys rm printed %q, want %q", got, want)
		}
	}
	_, _, got := runCommand(t.Context(), u.environ, "", "counter", "add", "c", "n", "1", "--key-file", keyFile)
	if !strings.Contains(got, "lacks cache.read on") {
		t.Errorf("counter add printed %q", got)
	}
}
