package health

import (
	"slices"
	"testing"
	"time"
)

func TestExpiryOfTheClusterCAIsReportedEarly(t *testing.T) {
	for days, want := range map[int]bool{179: true, 181: false} {
		var c testEvaluator
		s := c.run(10*time.Minute, func(s *Status) { s.Brokers[1].Certificate.CAExpires = baseTime.AddDate(0, 0, days) })
		got := slices.ContainsFunc(s.Problems, func(p Problem) bool { return p.SuggestedCommand == "felix cluster rotate-ca" })
		if got != want {
			t.Errorf("with %d days left, the problems are %+v", days, s.Problems)
		}
	}
}
