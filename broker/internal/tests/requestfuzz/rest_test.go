package requestfuzz

import (
	"bytes"
	"encoding/json"
	"fmt"
	"maps"
	"net/url"
	"slices"
	"strconv"
	"strings"

	"felix/broker/rest"
)

// The sizes that long values may take in a REST request. They are just below the broker's limits.
const (
	maxURLBytes  = 15 << 10
	maxBodyBytes = 63 << 10
)

// A schema is the part of a JSON schema that the broker's OpenAPI document uses.
type schema struct {
	Type, Format, ContentEncoding string
	Properties                    map[string]*schema
	Items, AdditionalProperties   *schema
}

// An operation is the OpenAPI description of a route.
type operation struct {
	Parameters  []parameter
	RequestBody struct {
		Content map[string]struct{ Schema *schema }
	}
}

type parameter struct {
	Name   string
	Schema schema
}

// A restRequest is an HTTP request without its credentials.
type restRequest struct {
	method, url string
	headers     string // complete header lines
	body        []byte
}

// restTargets returns a target for every route of the admin listener.
func restTargets(openAPI []byte) ([]target, error) {
	var document struct {
		Paths map[string]map[string]json.RawMessage
	}
	if err := json.Unmarshal(openAPI, &document); err != nil {
		return nil, fmt.Errorf("decode the OpenAPI document: %w", err)
	}
	var targets []target
	byPattern := func(a, b *rest.Route) int { return strings.Compare(a.Pattern, b.Pattern) }
	for _, r := range slices.SortedFunc(slices.Values(rest.Routes()), byPattern) {
		route, method, path := r.Pattern, r.Method(), r.Path()
		description, documented := document.Paths[path][strings.ToLower(method)]
		if !documented && strings.HasPrefix(path, "/v1/") {
			return nil, fmt.Errorf("the OpenAPI document does not describe %s", route)
		}
		if !documented {
			description = json.RawMessage(undocumentedOperation)
		}
		var o operation
		if err := json.Unmarshal(description, &o); err != nil {
			return nil, fmt.Errorf("decode the description of %s: %w", route, err)
		}
		build := func(g *generator) restRequest { return g.restRequest(method, path, &o) }
		targets = append(targets, target{name: route, buildREST: build})
	}
	return targets, nil
}

// undocumentedOperation describes the routes outside /v1/ with the union of their inputs.
const undocumentedOperation = `{
	"parameters": [{"name": "file"}, {"name": "tenant"}, {"name": "namespace"}, {"name": "stream"}],
	"requestBody": {"content": {"application/json": {"schema": {"type": "object", "properties": {
		"issuer": {"type": "string"}, "code": {"type": "string"}, "state": {"type": "string"}}}}}}}`

// requiredFields lists the fields and parameters that a valid request has. All others are omitted
// unless a choice selects an extreme for them.
var requiredFields = strings.Fields(`tenant_id namespace stream cache group name payload subject object action
	user role issuer audiences principal_id start all refresh_token series core version password receipt`)

func (g *generator) restRequest(method, path string, o *operation) restRequest {
	tenant := scratchTenant
	if method == "GET" {
		tenant = dataTenant
	}
	g.overrides = map[string]any{"tenant": tenant, "tenant_id": tenant}
	switch {
	case path == "/v1/storage/purge":
		g.overrides["stream"] = tableName
	case strings.HasSuffix(path, "/users/{user}"):
		g.overrides["user"] = "alice"
	case strings.HasSuffix(path, "/identity-quotas"):
		g.alsoRequired = "principal"
	case strings.HasSuffix(path, "/extend"):
		g.alsoRequired = "lease_ms"
	case strings.HasSuffix(path, "/kafka-groups/{group}"):
		g.overrides["group"] = "kafka:" + groupName
	case strings.HasSuffix(path, "/{group}/reset") && method == "POST":
		if g.pick("previewed", switchField, 2) == 0 {
			g.alsoRequired, g.notRequired = "shards", "start"
		}
	}
	g.spareBytes = maxURLBytes
	r := restRequest{method: method, url: g.path(path) + "?" + g.query(o.Parameters)}
	r.headers = strings.Repeat("A:\r\n", g.take(g.pick("headers", paddingField, 2)*maxURLBytes, len("A:\r\n")))
	if body := o.RequestBody.Content["application/json"].Schema; body != nil && method != "GET" {
		if strings.HasSuffix(path, "/streams") {
			g.overrides["stream"] = newName
		}
		if strings.HasSuffix(path, "/caches") {
			g.overrides["cache"] = newName
		}
		g.spareBytes = maxBodyBytes
		r.body = encodeJSON(g.jsonValue("", body))
	}
	return r
}

func encodeJSON(value any) []byte {
	var b bytes.Buffer
	encoder := json.NewEncoder(&b)
	encoder.SetEscapeHTML(false)
	if err := encoder.Encode(value); err != nil {
		panic(err)
	}
	return b.Bytes()
}

// path replaces the wildcards of a route's path.
func (g *generator) path(pattern string) string {
	parts := strings.Split(strings.TrimSuffix(pattern, "{$}"), "/")
	for i, part := range parts {
		switch name := strings.Trim(part, "{}"); name {
		case part:
		case "shard", "offset", "lane":
			parts[i] = strconv.FormatUint(g.number(name), 10)
		default:
			parts[i] = url.PathEscape(g.text(name, nameField))
		}
	}
	return strings.Join(parts, "/")
}

// query returns a query string in which each parameter may be absent, present or repeated.
func (g *generator) query(parameters []parameter) string {
	var b strings.Builder
	for _, p := range parameters {
		first := len(g.fields)
		pair := p.Name + "=" + url.QueryEscape(fmt.Sprint(g.jsonValue(p.Name, &p.Schema))) + "&"
		repetitions := g.count(p.Name+"[]", len(pair))
		if g.includes(p.Name, first) {
			b.WriteString(strings.Repeat(pair, repetitions))
		}
	}
	return b.String()
}

// includes reports whether the request has the named field, whose choices start at g.fields[first].
func (g *generator) includes(name string, first int) bool {
	isExtreme := slices.ContainsFunc(g.fields[first:], field.isExtreme)
	isToggled := g.pick(name+"?", switchField, 2) == 1
	isRequired := slices.Contains(requiredFields, name) && name != g.notRequired || name == g.alsoRequired
	return isExtreme || isRequired != isToggled
}

// jsonValue returns a value that conforms to s.
func (g *generator) jsonValue(name string, s *schema) any {
	switch {
	case s.Type == "integer" || s.Type == "number":
		return g.number(name)
	case s.Type == "boolean":
		return g.flag(name)
	case s.Format == "date-time":
		return []string{"2020-01-01T00:00:00Z", "9999-12-31T23:59:59Z"}[g.pick(name, numberField, 2)]
	case s.ContentEncoding == "base64":
		return []byte(g.text(name, dataField))
	case s.Type == "array":
		element := g.jsonElement(name, s.Items)
		return slices.Repeat([]any{element}, g.count(name+"[]", len(encodeJSON(element))))
	case s.AdditionalProperties != nil:
		element := g.jsonElement(name, s.AdditionalProperties)
		object := map[string]any{}
		for i := range g.count(name+"[]", len(encodeJSON(element))+len(`"abc":`)) {
			object[strconv.FormatInt(int64(i), 36)] = element
		}
		return object
	case s.Type == "object":
		object := map[string]any{}
		for _, key := range slices.Sorted(maps.Keys(s.Properties)) {
			first := len(g.fields)
			value := g.jsonValue(key, s.Properties[key])
			if g.includes(key, first) {
				object[key] = value
			}
		}
		return object
	}
	return g.text(name, kindOfText(name))
}

// jsonElement returns an element for a list: a value that conforms to s, or the shortest value that
// its Go type accepts.
func (g *generator) jsonElement(name string, s *schema) any {
	element := g.jsonValue(name, s)
	if g.pick(name+" empty", listField, 2) == 0 {
		return element
	}
	switch s.Type {
	case "string":
		return ""
	case "object":
		return struct{}{}
	}
	return element
}
