//go:build linux

package affinity

import (
	"slices"
	"testing"
)

func TestAllowedBelongsToTheCaller(t *testing.T) {
	a, err := AllowedCPUs()
	if err != nil {
		t.Fatal(err)
	}
	if len(a) == 0 || !slices.IsSorted(a) {
		t.Fatalf("allowed CPUs %v: want at least one, ascending", a)
	}
	a[0] = -1
	b, err := AllowedCPUs()
	if err != nil {
		t.Fatal(err)
	}
	if b[0] == -1 {
		t.Error("a caller's change of the slice is seen by the next caller")
	}
}

func TestFormatCPUList(t *testing.T) {
	for want, cpus := range map[string][]int{
		"none":      nil,
		"0":         {0},
		"0-1":       {0, 1},
		"0,2":       {0, 2},
		"0-3,8":     {0, 1, 2, 3, 8},
		"1,3-5,7-8": {1, 3, 4, 5, 7, 8},
	} {
		if got := formatCPUList(cpus); got != want {
			t.Errorf("ranges(%v) = %q, want %q", cpus, got, want)
		}
	}
}
