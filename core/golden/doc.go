// Package golden compares the output of a test with a file in the repository, such as a sample of a
// stored format or a generated document.
//
// The package defines the flag -update, with which each comparison first rewrites its file. Only
// tests may import it. Paths are relative to the directory of the package under test.
package golden
