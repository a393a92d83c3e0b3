package impact

import (
	"testing"

	"felix/broker/internal/shard/route/routetest"
)

func TestCallFormats(t *testing.T) { routetest.CheckCall(t, &countCall) }
