package broker

import (
	"bytes"
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"felix/replicate/placement"
)

func (f *testCluster) metaFile(node, name string) string {
	return filepath.Join(f.config(node).DataDir, "meta", name)
}

// editFile replaces the content of a file and returns the previous content.
func (f *testCluster) editFile(path string, edit func([]byte) []byte) []byte {
	f.t.Helper()
	content, err := os.ReadFile(path)
	f.must(err)
	f.must(os.WriteFile(path, edit(bytes.Clone(content)), 0o600))
	return content
}

func flipMiddleBit(content []byte) []byte {
	content[len(content)/2] ^= 1
	return content
}

func TestMemberRefetchesCorruptCatalog(t *testing.T) {
	t.Parallel()
	f := newTestCluster(t, "a", "b", "c")
	f.publishRange(f.dial("a"), 0, 5)
	// The founder has neither a token nor cluster_peers, so it depends on meta/peers.
	journal, end := f.metaFile("a", "catalog.journal"), f.metaFile("a", "catalog.end")
	for _, fault := range []struct {
		name   string
		inject func()
	}{
		{"flipped bit", func() { f.editFile(journal, flipMiddleBit) }},
		{"truncated", func() { f.editFile(journal, func(c []byte) []byte { return c[:len(c)/2] }) }},
		{"zeroed", func() { f.editFile(journal, func(c []byte) []byte { return make([]byte, len(c)) }) }},
		{"both missing", func() { f.must(errors.Join(os.Remove(journal), os.Remove(end))) }},
	} {
		f.stop("a")
		fault.inject()
		if err := f.start("a"); err != nil {
			t.Fatalf("%s: %v", fault.name, err)
		}
		if _, err := f.brokers["a"].catalog.Streams.Get(DefaultName, DefaultName, "orders"); err != nil {
			t.Fatalf("%s: %v", fault.name, err)
		}
	}
	f.awaitStable()
	f.moveLeadersTo("a")
	f.wantRecords(f.dial("a"), 5)
	if _, err := os.Stat(journal + ".old-1"); err != nil {
		t.Errorf("the corrupt journal was not kept: %v", err)
	}
}

func TestMemberDoesNotRefetchAnOlderCatalog(t *testing.T) {
	t.Parallel()
	f := newTestCluster(t, "a", "b", "c")
	f.stop("c")
	f.must(errorOf(f.brokers["a"].catalog.Streams.Ensure(f.ctx, DefaultName, DefaultName, "new")))
	f.stop("a", "b")
	f.must(f.start("c"))
	journal := f.metaFile("a", "catalog.journal")
	intact := f.editFile(journal, flipMiddleBit)

	ctx, cancel := context.WithCancel(f.ctx)
	defer cancel()
	failed := make(chan error, 1)
	go func() {
		b, err := startInTestMode(ctx, *f.config("a"))
		if err == nil {
			b.Close()
		}
		failed <- err
	}()
	f.await("a rejects the catalog of c", func() bool {
		return len(failed) > 0 || strings.Contains(f.logText(), "its catalog is at revision")
	})
	cancel()
	f.wantError(<-failed, "its catalog is at revision", journal)
	if now, _ := os.ReadFile(journal); !bytes.Equal(now, flipMiddleBit(intact)) {
		t.Error("the failed start changed the journal")
	}

	f.must(f.start("b"))
	f.must(f.start("a"))
	f.must(errorOf(f.brokers["a"].catalog.Streams.Get(DefaultName, DefaultName, "new")))
}

func TestRemovedMemberCannotRefetchTheCatalog(t *testing.T) {
	t.Parallel()
	f := newTestCluster(t, "a", "b", "c", "d")
	id := f.brokers["d"].membership.Identity().NodeID
	f.stop("d")
	f.must(f.runCommand((*placement.View).RemoveNode, "d"))
	f.await("every broker knows that d is removed", func() bool {
		for _, b := range f.brokers {
			if b.catalog.Layout().Node(id).State != placement.Removed {
				return false
			}
		}
		return true
	})
	f.editFile(f.metaFile("d", "catalog.journal"), flipMiddleBit)
	f.wantError(f.start("d"), "rejects the request", "removed from the cluster")
}

func TestCorruptIdentityFilesAreRejected(t *testing.T) {
	t.Parallel()
	f := newTestCluster(t, "a")
	newKey(t, f.brokers["a"])
	f.invite() // bootstraps the cluster
	f.stop("a")
	for _, name := range []string{"cluster", "node-key", "node-id", "secret", "signing"} {
		path := f.metaFile("a", name)
		// Another character of the same class keeps hexadecimal, base64 and DER well-formed.
		intact := f.editFile(path, func(content []byte) []byte {
			at := len(content) - 5
			if name == "cluster" {
				at = bytes.Index(content, []byte(`"standalone_pem":"`)) + 30
			}
			if content[at] == '1' {
				content[at] = '2'
			} else {
				content[at] = '1'
			}
			return content
		})
		err := f.start("a")
		if err == nil {
			f.stop("a")
		}
		f.wantError(err, path)
		f.must(os.WriteFile(path, intact, 0o600))
	}
	f.must(f.start("a"))
}

func TestAnotherNodeKeyIsRejected(t *testing.T) {
	t.Parallel()
	f := newTestCluster(t, "a", "b")
	f.stop("a", "b")
	other, err := os.ReadFile(f.metaFile("a", "node-key"))
	f.must(err)
	f.must(os.WriteFile(f.metaFile("b", "node-key"), other, 0o600))
	f.wantError(f.start("b"), f.metaFile("b", "node-key"), "fingerprint")
}
