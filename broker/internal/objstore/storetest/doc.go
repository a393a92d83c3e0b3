// Package storetest provides object stores with injected faults for tests.
//
// Use Dir, or Memory in a synctest bubble. Pass the Store itself to a component, or its URL to a broker, a restore or a
// command in the same process. All methods are safe for concurrent use. The helpers that bypass the faults panic if the
// backend fails.
package storetest
