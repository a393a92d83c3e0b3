package mover

import (
	"testing"

	"felix/broker/internal/shard/route/routetest"
)

func TestCallFormats(t *testing.T) {
	routetest.CheckCall(t, &stepCall)
	routetest.CheckCall(t, &progressCall)
}
