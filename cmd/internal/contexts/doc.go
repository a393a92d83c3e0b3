// Package contexts lets the CLI find the felixd processes on its machine, through a file that each process writes.
// It also remembers where a relative data directory has led.
package contexts
