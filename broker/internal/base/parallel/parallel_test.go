package parallel

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"
)

func TestForEachVisitsEachIndexOnceWithinTheLimit(t *testing.T) {
	for _, test := range []struct{ count, limit, rounds int }{
		{count: 0, limit: 4, rounds: 0},
		{count: 1, limit: 4, rounds: 1},
		{count: 3, limit: 1, rounds: 3},
		{count: 8, limit: 4, rounds: 2},
		{count: 9, limit: 4, rounds: 3},
	} {
		synctest.Test(t, func(t *testing.T) {
			began := time.Now()
			visits := make([]int, test.count)
			ForEach(test.count, test.limit, func(i int) {
				<-time.After(time.Second)
				visits[i]++
			})
			if !slices.Equal(visits, slices.Repeat([]int{1}, test.count)) {
				t.Errorf("%+v: the indexes were visited %v times", test, visits)
			}
			if rounds := int(time.Since(began) / time.Second); rounds != test.rounds {
				t.Errorf("%+v: the calls took %d rounds", test, rounds)
			}
		})
	}
}
