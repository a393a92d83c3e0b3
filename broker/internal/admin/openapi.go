package admin

import (
	"encoding/json"
	"net/http"
	"reflect"
	"strings"
	"time"

	"felix/affinity/machine"
	"felix/broker/api"
	"felix/broker/health"
	"felix/broker/rbac"
)

// bodyTypesByResource gives the request and response types of each resource. The key is the last segment
// of the route's path that is not a wildcard.
var bodyTypesByResource = map[string]struct {
	request, response any
	isCollection      bool // a GET of the resource itself returns a list of response
}{
	"tenants":           {api.Tenant{}, api.Tenant{}, true},
	"quota":             {rbac.Quota{}, api.Quota{}, false},
	"namespaces":        {api.Namespace{}, api.Namespace{}, true},
	"streams":           {api.StreamRequest{}, api.Stream{}, true},
	"trim":              {api.TrimRequest{}, api.Stream{}, false},
	"subscriptions":     {nil, api.Subscription{}, true},
	"records":           {api.PublishRequest{}, api.RecordPage{}, false},
	"payload":           {nil, nil, false},
	"problem-kinds":     {nil, api.ProblemKind{}, true},
	"groups":            {api.GroupRequest{}, api.Group{}, true},
	"seek":              {api.GroupRequest{}, api.Group{}, false},
	"dead-letters":      {nil, api.DeadLetter{}, true},
	"redrive":           {api.DeadLetterRequest{}, api.DeadLetterResult{}, false},
	"discard":           {api.DeadLetterRequest{}, api.DeadLetterResult{}, false},
	"caches":            {api.CacheRequest{}, api.Cache{}, true},
	"policies":          {rbac.Rule{}, rbac.Rule{}, true},
	"groupings":         {rbac.RoleBinding{}, rbac.RoleBinding{}, true},
	"why":               {nil, api.AccessCheck{}, false},
	"whoami":            {nil, api.Caller{}, false},
	"keys":              {api.KeyRequest{}, api.Key{}, true},
	"denylist":          {api.DenylistEntry{}, api.DenylistEntry{}, true},
	"revoke":            {api.DenylistEntry{}, api.RevokeResult{}, false},
	"idp-issuers":       {rbac.Issuer{}, rbac.Issuer{}, true},
	"test":              {api.IssuerTestRequest{}, api.IssuerTestResult{}, false},
	"exchange":          {api.ExchangeRequest{}, api.Tokens{}, false},
	"refresh":           {api.RefreshRequest{}, api.Tokens{}, false},
	"audit":             {nil, api.AuditEvent{}, true},
	"signing-keys":      {nil, api.SigningKey{}, true},
	"activate":          {nil, api.SigningKey{}, false},
	"rotate-secret":     {api.RotateSecretRequest{}, nil, false},
	"settings":          {nil, api.List[api.Setting]{}, false},
	"reload":            {nil, api.ReloadResult{}, false},
	"nodes":             {nil, api.NodeView{}, true},
	"shard-assignments": {nil, api.Assignment{}, true},
	"shard-moves":       {api.MoveRequest{}, api.MoveResult{}, false},
	"cluster":           {nil, api.ClusterReport{}, false},
	"machine":           {nil, machine.Report{}, false},
	"lanes":             {nil, api.LaneDetail{}, false},
	"commands":          {api.ClusterCommand{}, api.CommandResult{}, false},
	"recover":           {api.ClusterCommand{}, api.CommandResult{}, false},
	"invitations":       {api.InvitationRequest{}, api.Invitation{}, false},
	"local-denylist":    {api.LocalDenyRequest{}, api.LocalDenyResult{}, false},
	"status":            {nil, health.Status{}, false},
	"history":           {nil, health.HistoryRange{}, false},
	"udp-probes":        {api.UDPProbe{}, nil, false},
	"pause":             {nil, api.PlacementState{}, false},
	"resume":            {nil, api.PlacementState{}, false},
}

// An jsonObject is a JSON object.
type jsonObject = map[string]any

// getOpenAPI returns an OpenAPI document that is generated from the registered routes.
func (s *Server) getOpenAPI(w http.ResponseWriter, r *http.Request) {
	paths := jsonObject{}
	for path, methods := range s.routes {
		if !strings.HasPrefix(path, "/v1/") {
			continue
		}
		var resource string
		var named bool // the path ends in a wildcard, so it names a single item
		parameters := []jsonObject{}
		for part := range strings.SplitSeq(path, "/") {
			name, isWildcard := strings.CutPrefix(part, "{")
			named = isWildcard
			if isWildcard {
				parameters = append(parameters, jsonObject{
					"name": strings.TrimSuffix(name, "}"), "in": "path", "required": true, "schema": jsonObject{"type": "string"},
				})
			} else {
				resource = part
			}
		}
		operations := jsonObject{"parameters": parameters}
		for method := range methods {
			need := rbac.RouteRequirements[method+" "+path]
			operations[strings.ToLower(method)] = describeOperation(method, resource, named, need)
		}
		paths[path] = operations
	}
	writeJSON(w, http.StatusOK, jsonObject{
		"openapi": "3.1.0", "info": jsonObject{"title": "felix", "version": "1"}, "paths": paths,
		"security":   []jsonObject{{"token": []string{}}},
		"components": jsonObject{"securitySchemes": jsonObject{"token": jsonObject{"type": "http", "scheme": "bearer"}}},
	})
}

// describeOperation returns the OpenAPI operation for a method on a resource or, if named is set,
// on a single item of the resource.
func describeOperation(method, resource string, singleItem bool, need rbac.Requirement) jsonObject {
	body := bodyTypesByResource[resource]
	responseSchema := schemaOf(reflect.TypeOf(body.response))
	responses := jsonObject{"default": describeBody("an error", schemaOf(reflect.TypeFor[api.Error]()))}
	operation := jsonObject{"summary": need.String(), "responses": responses}
	if need.Public {
		operation["security"] = []jsonObject{}
	}
	// A DELETE has a body only if its path does not identify the item to delete.
	deleteHasBody := !singleItem && resource != "quota"
	if body.request != nil && method != http.MethodGet && (method != http.MethodDelete || deleteHasBody) {
		operation["requestBody"] = describeBody("", schemaOf(reflect.TypeOf(body.request)))
	}
	switch {
	case method == http.MethodDelete || responseSchema == nil && method != http.MethodGet:
		responses["204"] = jsonObject{"description": "success"}
	case method == http.MethodGet && body.isCollection && !singleItem:
		responses["200"] = describeBody("one page of the list", jsonObject{"type": "object", "properties": jsonObject{
			"items": jsonObject{"type": "array", "items": responseSchema}, "next_cursor": jsonObject{"type": "string"}}})
		operation["parameters"] = []jsonObject{
			{"name": "limit", "in": "query", "schema": jsonObject{"type": "integer"}},
			{"name": "cursor", "in": "query", "schema": jsonObject{"type": "string"}}}
	case resource == "payload":
		responses["200"] = jsonObject{"description": "the raw payload",
			"content": jsonObject{"application/octet-stream": jsonObject{}}}
	case method == http.MethodPost && resource == "records":
		responses["201"] = describeBody("the position of the published record", schemaOf(reflect.TypeFor[api.RecordPosition]()))
	case method == http.MethodPost:
		responses["201"] = describeBody("created", responseSchema)
		fallthrough
	default:
		responses["200"] = describeBody("the current state", responseSchema)
	}
	return operation
}

// describeBody returns the OpenAPI description of a JSON body. A nil schema allows any JSON value.
func describeBody(description string, schema jsonObject) jsonObject {
	if schema == nil {
		schema = jsonObject{}
	}
	return jsonObject{"description": description, "content": jsonObject{"application/json": jsonObject{"schema": schema}}}
}

// schemaOf returns the JSON schema of t, or nil if t is nil. It includes only struct fields that
// have a json tag.
func schemaOf(t reflect.Type) jsonObject {
	switch {
	case t == nil:
		return nil
	case t == reflect.TypeFor[time.Time]():
		return jsonObject{"type": "string", "format": "date-time"}
	case t == reflect.TypeFor[json.RawMessage]():
		return jsonObject{}
	case t == reflect.TypeFor[[]byte]():
		return jsonObject{"type": "string", "contentEncoding": "base64"}
	}
	switch t.Kind() {
	case reflect.Pointer:
		return schemaOf(t.Elem())
	case reflect.String:
		return jsonObject{"type": "string"}
	case reflect.Bool:
		return jsonObject{"type": "boolean"}
	case reflect.Float32, reflect.Float64:
		return jsonObject{"type": "number"}
	case reflect.Map:
		return jsonObject{"type": "object", "additionalProperties": schemaOf(t.Elem())}
	case reflect.Slice:
		return jsonObject{"type": "array", "items": schemaOf(t.Elem())}
	case reflect.Struct:
		fields := jsonObject{}
		for _, f := range reflect.VisibleFields(t) {
			if name, _, _ := strings.Cut(f.Tag.Get("json"), ","); name != "" && name != "-" {
				fields[name] = schemaOf(f.Type)
			}
		}
		return jsonObject{"type": "object", "properties": fields}
	}
	return jsonObject{"type": "integer"}
}
