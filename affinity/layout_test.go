package affinity

import (
	"slices"
	"testing"
)

func TestLayout(t *testing.T) {
	for _, tt := range []struct {
		cores                      int
		chosen, wantCore, wantRest []int
		wantProcs                  int
	}{
		{1, nil, []int{0}, []int{1, 4, 5}, 4},
		{2, []int{5, 1, 0}, []int{5, 1}, []int{0, 4}, 4},
		{3, []int{4}, []int{4, 4, 4}, []int{0, 1, 5}, 6},
		{4, nil, []int{0, 1, 4, 5}, nil, 5},
	} {
		l := NewLayout([]int{0, 1, 4, 5}, tt.cores, tt.chosen)
		if !slices.Equal(l.CoreCPUs, tt.wantCore) || !slices.Equal(l.OtherCPUs, tt.wantRest) || l.maxProcs() != tt.wantProcs {
			t.Errorf("got %+v with GOMAXPROCS %d for %+v", l, l.maxProcs(), tt)
		}
	}
}
