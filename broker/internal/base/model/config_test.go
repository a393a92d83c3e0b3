package model

import (
	"fmt"
	"testing"
)

func TestEnumNames(t *testing.T) {
	for k := KindStream; k <= KindQueue; k++ {
		got, ok := ParseKind(k.String())
		check(t, k.String(), got, k)
		check(t, "ok", ok, true)
	}
	for k := ConsistencyLeader; k <= ConsistencyQuorum; k++ {
		got, _ := ParseConsistency(k.String())
		check(t, k.String(), got, k)
	}
	for k := AtLeastOnce; k <= AtMostOnce; k++ {
		got, _ := ParseDelivery(k.String())
		check(t, k.String(), got, k)
	}
	if _, ok := ParseKind("stream"); ok {
		t.Error("parsed an unknown kind")
	}
	for _, s := range []fmt.Stringer{Kind(9), Consistency(9), Delivery(9), Outcome(99), Overloaded} {
		if s.String() == "" {
			t.Error("no name")
		}
	}
}

func check[T comparable](t *testing.T, what string, got, want T) {
	t.Helper()
	if got != want {
		t.Errorf("%s: got %v, want %v", what, got, want)
	}
}
