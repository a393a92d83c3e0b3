package inspect

import (
	"testing"

	"felix/broker/internal/shard/route/routetest"
)

func TestCallFormats(t *testing.T) {
	routetest.CheckCall(t, &endOffsetCall)
	routetest.CheckCall(t, &readCall)
	routetest.CheckCall(t, &offsetForTimeCall)
	routetest.CheckCall(t, &countCall)
	routetest.CheckCall(t, &contentsCall)
	routetest.CheckCall(t, &countLostCall)
	routetest.CheckCall(t, &compactionCall)
}
