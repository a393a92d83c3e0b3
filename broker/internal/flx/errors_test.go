package flx

import (
	"testing"

	"felix/broker/internal/service"
)

func TestEveryServiceErrorKindHasACode(t *testing.T) {
	for kind := range service.NumErrorKinds {
		if rejectionFor(&service.Error{Kind: kind}).code == 0 {
			t.Errorf("kind %d has no FLX1 code", kind)
		}
	}
}
