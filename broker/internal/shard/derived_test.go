package shard

import (
	"reflect"
	"testing"
)

// TestDerivedStateConformance in package broker finds the kinds of state by these fields.
func TestAllDerivedListsEveryField(t *testing.T) {
	var d derivedStates
	fields, listed := reflect.ValueOf(&d).Elem(), d.allDerived()
	if len(listed) != fields.NumField() {
		t.Fatalf("allDerived lists %d of %d fields", len(listed), fields.NumField())
	}
	for i, state := range listed {
		if reflect.ValueOf(state).Pointer() != fields.Field(i).UnsafeAddr() {
			t.Errorf("element %d of allDerived is not the field %s", i, fields.Type().Field(i).Name)
		}
	}
}
