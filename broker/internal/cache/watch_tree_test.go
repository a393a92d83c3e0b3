package cache

import (
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"felix/broker/internal/shard"
	"felix/broker/internal/shard/shardtest"
)

// checkNode verifies that the subtree has no unnecessary nodes.
func checkNode(t *testing.T, n *watchNode) {
	for i, c := range n.children {
		if c.label == "" || c.parent != n || i > 0 && n.children[i-1].label[0] >= c.label[0] {
			t.Fatalf("child %d of %q is %q", i, n.label, c.label)
		}
		if len(c.exactWatches)+len(c.prefixWatches) == 0 && len(c.children) < 2 {
			t.Fatalf("node %q has no watch and %d children", c.label, len(c.children))
		}
		checkNode(t, c)
	}
}

// As watches are added and removed, the tree finds the same watches as a linear search.
func TestWatchTree(t *testing.T) {
	r := rand.New(rand.NewPCG(1, 2))
	text := func() string {
		b := make([]byte, r.IntN(7))
		for i := range b {
			b[i] = "ab\xff"[r.IntN(3)]
		}
		return string(b)
	}
	var root watchNode
	var all, found []*Watch
	hits := 0
	for range 50_000 {
		if i := r.IntN(300); i < len(all) {
			all[i].removeFromTree()
			all = slices.Delete(all, i, i+1)
		} else {
			w := &Watch{Key: text(), IsPrefix: r.IntN(2) == 0}
			root.add(w)
			all = append(all, w)
		}
		key := text()
		found = root.find(found[:0], []byte(key))
		want := 0
		for _, w := range all {
			if w.Key == key || w.IsPrefix && strings.HasPrefix(key, w.Key) {
				want++
				if !slices.Contains(found, w) {
					t.Fatalf("key %q: the watch of %q, prefix %v, is missing", key, w.Key, w.IsPrefix)
				}
			}
		}
		shardtest.Check(t, "watches of "+key, len(found), want)
		hits += want
		checkNode(t, &root)
	}
	if hits < 50_000 {
		t.Errorf("only %d watches were found in all", hits)
	}
	n := 0
	root.each(func(*Watch) { n++ })
	shardtest.Check(t, "watches", n, len(all))
	for _, w := range all {
		w.removeFromTree()
	}
	shardtest.Check(t, "nodes at the end", len(root.children), 0)
}

func TestCommonPrefixLength(t *testing.T) {
	for _, want := range []int{0, 1, 255, 256, 257, shard.MaxKeyBytes - 1} {
		prefix := strings.Repeat("p", want)
		shardtest.Check(t, "different endings", commonPrefixLength(prefix+"a"+prefix, prefix+"b"+prefix), want)
		shardtest.Check(t, "a prefix", commonPrefixLength(prefix, prefix+"b"), want)
	}
}
