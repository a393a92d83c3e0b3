// Package rules has the tests that check the structure of the whole module: its imports, package comments, uses of
// the clock, and the sizes of its types. They parse the source and link none of it, so they take only seconds.
package rules
