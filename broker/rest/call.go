package rest

import (
	"fmt"
	"maps"
	"net/url"
	"strings"

	"felix/broker/api"
)

// A Target is a route together with the objects and the query of one request.
type Target struct {
	Route *Route
	Names []string // one for each wildcard of the path, in order
	Query url.Values
}

// A Call is a Target with the types of its operation.
type Call[B, R any] struct{ Target }

// At returns a call of the operation for the objects with the given names, one for each wildcard of the path.
func (o Operation[B, R]) At(names ...string) Call[B, R] {
	return Call[B, R]{Target{Route: o.Route, Names: names}}
}

// With returns a copy of the call with further query parameters.
func (c Call[B, R]) With(query url.Values) Call[B, R] { return Call[B, R]{c.Target.With(query)} }

// With returns a copy of the target with further query parameters.
func (t Target) With(query url.Values) Target {
	all := url.Values{}
	maps.Copy(all, t.Query)
	maps.Copy(all, query)
	t.Query = all
	return t
}

// Path returns the escaped path, without the query. It returns api.ErrInvalidName for a name that is empty, "." or
// "..", because a proxy that cleans the path would apply the request to another object.
func (t Target) Path() (string, error) {
	if strings.Count(t.Route.Pattern, "{") != len(t.Names) {
		panic(fmt.Sprintf("BUG: rest: the names %q do not fit %s", t.Names, t.Route.Pattern))
	}
	segments, names := strings.Split(t.Route.Path(), "/"), t.Names
	for i, wildcard := range segments {
		if !strings.HasPrefix(wildcard, "{") {
			continue
		}
		segment := url.PathEscape(names[0])
		if wildcard == "{transaction}" { // A transactional ID may be any text, including "..".
			segment = strings.ReplaceAll(segment, ".", "%2E")
		}
		if segment == "" || segment == "." || segment == ".." {
			return "", api.ErrInvalidName
		}
		segments[i] = segment
		names = names[1:]
	}
	return strings.Join(segments, "/"), nil
}

// URL is like Path, but includes the query.
func (t Target) URL() (string, error) {
	path, err := t.Path()
	if err != nil || len(t.Query) == 0 {
		return path, err
	}
	return path + "?" + t.Query.Encode(), nil
}
