package groups

import (
	"testing"

	"felix/broker/internal/shard/route/routetest"
)

func TestSettingsCallKeepsItsFormat(t *testing.T) { routetest.CheckCall(t, &settingsCall) }
