package auth

import (
	"errors"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

func TestOnlyQueuesWithFailuresWaitForPenalties(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const cost, forgers, attempts = time.Millisecond, 16, 10
		start := time.Now()
		v := NewVerifyLimiter(2, func() time.Duration { return time.Since(start) })
		verify := func(queue string, result error) {
			done := v.Acquire(t.Context(), queue)
			<-time.After(cost)
			done(result)
		}
		var attack sync.WaitGroup
		for i := range forgers {
			attack.Go(func() {
				for range attempts {
					verify(fmt.Sprint("forger ", i), errors.New("forged"))
				}
			})
		}
		<-time.After(time.Second)
		before := time.Now()
		verify("honest", nil)
		if took := time.Since(before); took != cost {
			t.Errorf("the honest client needed %v, want %v", took, cost)
		}
		attack.Wait()
		if took, want := time.Since(start), forgers*(attempts-2)*penaltyFactor*cost/2; took < want {
			t.Errorf("the forged tokens were verified in %v, want at least %v", took, want)
		}
		<-time.After(2 * suspectPeriod)
		if v.isSuspect("forger 0") {
			t.Error("a queue is still a suspect after two periods")
		}
	})
}
