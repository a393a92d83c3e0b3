// Package clidoc supports the tests that keep the documentation of felix and felixd true. It renders
// a command tree as Markdown, and checks the command lines in Markdown pages against a command tree.
// Only tests import it.
//
// The two programs are separate main packages, so the test of each program maintains its own section
// of docs/reference/cli.md.
package clidoc
