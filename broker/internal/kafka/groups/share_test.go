package groups

import (
	"testing"

	"felix/core/golden"
)

func TestSettingsCallKeepsItsFormat(t *testing.T) {
	type call struct {
		Argument settingsRequest  `json:"argument"`
		Result   settingsResponse `json:"result"`
	}
	values := map[string]string{"name": "value"}
	golden.JSON(t, "testdata/call_"+settingsCall.Name+".json", call{
		settingsRequest{"tenant", "namespace", "group", "key:a", values},
		settingsResponse{ShareSettings{values, []string{"topic"}}, "write_rate"},
	})
}
