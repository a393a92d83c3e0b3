package main

import (
	"context"
	"testing"
)

func TestAuditFindsLostAndDuplicatedOperations(t *testing.T) {
	for _, test := range []struct {
		err                      error
		stored, lost, duplicated int
	}{
		{stored: 3},
		{stored: 0, lost: 1},
		{stored: 2, lost: 1},
		{stored: 4, duplicated: 1},
		{err: context.DeadlineExceeded, stored: 0},
		{err: context.DeadlineExceeded, stored: 3},
		{err: context.DeadlineExceeded, stored: 1, lost: 1},
	} {
		lost, duplicated := outcomes{{id: 7, err: test.err}}.audit(map[int]int{7: test.stored}, 3)
		if lost != test.lost || duplicated != test.duplicated {
			t.Errorf("%+v: got %d lost and %d duplicated", test, lost, duplicated)
		}
	}
}
