package cache

import (
	"slices"
	"strings"
)

// A watchNode is a node in the radix tree of a shard's watches. Its path is the concatenation of
// the labels from the root. One walk down the tree finds the watches on a key and on all its
// prefixes. Every node except the root has at least one watch or two children.
type watchNode struct {
	label         string // empty only at the root; siblings differ in the first byte
	parent        *watchNode
	children      []*watchNode // sorted by label
	exactWatches  []*Watch     // watches on the key that equals the path
	prefixWatches []*Watch     // watches on all keys that start with the path
}

// find appends the watches that match key to dst.
func (n *watchNode) find(dst []*Watch, key []byte) []*Watch {
	for {
		dst = append(dst, n.prefixWatches...)
		if len(key) == 0 {
			return append(dst, n.exactWatches...)
		}
		i, ok := n.child(key[0])
		if !ok || !hasPrefix(key, n.children[i].label) {
			return dst
		}
		n = n.children[i]
		key = key[len(n.label):]
	}
}

func hasPrefix(key []byte, prefix string) bool {
	return len(key) >= len(prefix) && string(key[:len(prefix)]) == prefix
}

// commonPrefixLength returns the number of leading bytes that are equal in a and b.
func commonPrefixLength(a, b string) int {
	const step = 256 // comparing strings is much faster than comparing their bytes
	n, end := 0, min(len(a), len(b))
	for n+step <= end && a[n:n+step] == b[n:n+step] {
		n += step
	}
	for n < end && a[n] == b[n] {
		n++
	}
	return n
}

// child returns the index of the child whose label starts with the given byte. If there is no such
// child, ok is false and i is the insertion point.
func (n *watchNode) child(first byte) (i int, ok bool) {
	return slices.BinarySearchFunc(n.children, first, func(c *watchNode, first byte) int {
		return int(c.label[0]) - int(first)
	})
}

// listFor returns the list of n in which w belongs: prefixWatches or exactWatches.
func (n *watchNode) listFor(w *Watch) *[]*Watch {
	if w.IsPrefix {
		return &n.prefixWatches
	}
	return &n.exactWatches
}

// add inserts w into the tree with the root n.
func (n *watchNode) add(w *Watch) {
	for text := w.Key; text != ""; {
		i, ok := n.child(text[0])
		if !ok {
			n.children = slices.Insert(n.children, i, &watchNode{label: text, parent: n})
			n = n.children[i]
			break
		}
		next := n.children[i]
		same := commonPrefixLength(text, next.label)
		if same < len(next.label) {
			// The fork can outlive the watch whose long key contains its label.
			fork := &watchNode{label: strings.Clone(next.label[:same]), parent: n, children: []*watchNode{next}}
			next.label, next.parent = next.label[same:], fork
			n.children[i] = fork
			next = fork
		}
		n, text = next, text[same:]
	}
	list := n.listFor(w)
	w.node, w.nodeIndex = n, len(*list)
	*list = append(*list, w)
}

// removeFromTree removes w from the tree and prunes the nodes that are no longer needed.
func (w *Watch) removeFromTree() {
	n := w.node
	list := n.listFor(w)
	last := len(*list) - 1
	(*list)[w.nodeIndex] = (*list)[last]
	(*list)[w.nodeIndex].nodeIndex = w.nodeIndex
	(*list)[last] = nil
	*list = (*list)[:last]
	w.node = nil
	for n.parent != nil && len(n.exactWatches)+len(n.prefixWatches) == 0 && len(n.children) < 2 {
		up := n.parent
		i, _ := up.child(n.label[0])
		if len(n.children) == 1 {
			only := n.children[0]
			only.label, only.parent = n.label+only.label, up
			up.children[i] = only
			return
		}
		up.children = slices.Delete(up.children, i, i+1)
		n = up
	}
}

// each calls f for every watch in the subtree of n.
func (n *watchNode) each(f func(*Watch)) {
	for _, w := range n.exactWatches {
		f(w)
	}
	for _, w := range n.prefixWatches {
		f(w)
	}
	for _, c := range n.children {
		c.each(f)
	}
}
