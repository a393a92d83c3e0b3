package admin

import (
	"encoding/json"
	"strings"
	"testing"

	"felix/broker/rest"
)

func TestEveryRouteIsServedAndDescribed(t *testing.T) {
	f := newFixture(t)
	var document struct {
		Paths map[string]map[string]json.RawMessage
	}
	f.as("", "GET", "/v1/openapi.json", "", 200, &document)
	for _, route := range rest.Routes() {
		if f.server.routes[route.Path()][route.Method()] == nil {
			t.Errorf("%s has no handler", route.Pattern)
		}
		isDescribed := document.Paths[route.Path()][strings.ToLower(route.Method())] != nil
		if isDescribed != strings.HasPrefix(route.Path(), "/v1/") {
			t.Errorf("%s: described is %v, but the OpenAPI document must have the routes below /v1/", route.Pattern,
				isDescribed)
		}
	}
	text := string(document.Paths[rest.CreateStream.Path()]["post"])
	for _, want := range []string{`"max_age_seconds":{`, "needs stream.manage on the namespace", "shard count"} {
		if !strings.Contains(text, want) {
			t.Errorf("the creation of a stream lacks %s: %s", want, text)
		}
	}
}
