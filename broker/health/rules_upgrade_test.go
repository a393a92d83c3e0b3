package health

import (
	"strings"
	"testing"
)

func TestRestartOfAnOldBrokerDoesNotReverseTheUpgradeAdvice(t *testing.T) {
	var c testEvaluator
	s := c.run(0, func(s *Status) {
		s.Brokers[1].Version = "old"
		s.Brokers[1].Uptime = hour
		s.Upgrade.WaitingFor = []string{"b"}
	})
	if len(s.Problems) != 1 || !strings.Contains(s.Problems[0].Advice, "on b and restart") {
		t.Errorf("got %#v", s.Problems)
	}
}
