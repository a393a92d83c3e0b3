// Package routetest pins the formats of the calls that other packages declare with package route.
package routetest

import (
	"testing"

	"felix/broker/internal/shard/route"
	"felix/core/golden"
)

// CheckCall compares the argument and the result of m with a file, whose name pins the method's name.
func CheckCall[Q, R any](t *testing.T, m *route.Method[Q, R]) {
	golden.Fields(t, "testdata/call_"+m.Name+".json", new(struct {
		Argument Q `json:"argument"`
		Result   R `json:"result"`
	}))
}
