package flow

import "testing"

// A cancelled or rejected reservation is returned to every budget.
func TestBudgetsTakeAllOrNothing(t *testing.T) {
	for _, short := range []int{0, 1, 3} {
		all := [4]*Budget{NewBudget(8 << 20), NewBudget(8 << 20), NewBudget(8 << 20), NewBudget(8 << 20)}
		all[short].reservedBytes.Store(8 << 20)
		b := Budgets{Conn: all[0], UnpooledChunks: all[1], LargeChunks: all[2], AllChunks: all[3]}
		if b.tryReserve(2 << 20) {
			t.Fatalf("budget %d has no room and gives it", short)
		}
		for i := range all {
			want := int64(0)
			if i == short {
				want = 8 << 20
			}
			if got := all[i].reservedBytes.Load(); got != want {
				t.Errorf("budget %d holds %d after a refusal by %d, want %d", i, got, short, want)
			}
		}
	}
}
