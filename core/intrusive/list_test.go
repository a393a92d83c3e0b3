package intrusive

import (
	"math/rand/v2"
	"slices"
	"testing"
)

type item struct{ link Link[item] }

func TestListMatchesASlice(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	var items [5]item
	var list List[item]
	var want []*item
	for step := range 2000 {
		x := &items[random.IntN(len(items))]
		if x.link.Linked() != slices.Contains(want, x) {
			t.Fatalf("step %d: Linked returns %v", step, x.link.Linked())
		}
		want = slices.DeleteFunc(want, func(other *item) bool { return other == x })
		switch {
		case random.IntN(2) == 0:
			list.Remove(&x.link)
		case x.link.Linked():
			list.MoveToBack(&x.link)
			want = append(want, x)
		default:
			list.PushBack(x, &x.link)
			want = append(want, x)
		}
		var forward, backward []*item
		for x := list.Front(); x != nil; x = x.link.Next() {
			forward = append(forward, x)
		}
		for x := list.Back(); x != nil; x = x.link.Prev() {
			backward = slices.Insert(backward, 0, x)
		}
		if !slices.Equal(forward, want) || !slices.Equal(backward, want) || list.Len() != len(want) {
			t.Fatalf("step %d: got %v, backward %v, length %d; want %v", step, forward, backward, list.Len(), want)
		}
	}
}

func TestListDoesNotAllocate(t *testing.T) {
	var list List[item]
	var a, b item
	allocations := testing.AllocsPerRun(10, func() {
		list.PushBack(&a, &a.link)
		list.PushBack(&b, &b.link)
		list.MoveToBack(&a.link)
		list.Remove(&a.link)
		list.Remove(&b.link)
	})
	if allocations != 0 {
		t.Errorf("got %v allocations, want none", allocations)
	}
}
