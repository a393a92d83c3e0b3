package rest

import (
	"reflect"
	"slices"
	"strings"

	"felix/broker/rbac"
)

// A Route is the part of an Operation that does not depend on its type parameters.
type Route struct {
	// Pattern is the method and the path, as for http.ServeMux. The wildcards name the object of Needs.
	Pattern string
	Needs   rbac.Requirement
	Traits  Trait
	// AuditAction makes the server record the request, with its body, in the audit log. It is for changes that
	// bypass the catalog, which audits its own changes. The body must not contain a secret.
	AuditAction string

	Summary     string
	Description string // the effect and the notable errors
	Idempotence string // the effect of repeating the request; empty for GET
	// Query lists the query parameters. Unless the method is GET, the server rejects all others.
	Query   []Parameter
	Headers []Parameter // of the request
	// Statuses lists the statuses of success. Nil means 200, or 204 if there is no response body.
	Statuses []int

	request, response reflect.Type // of the bodies; nil for None
}

// A Trait is a set of properties that change how the server treats a route.
type Trait uint8

const (
	// HasOptionalBody means that a missing request body counts as an empty object.
	HasOptionalBody Trait = 1 << iota
	// ForApplications means that the listener for applications also serves the route.
	ForApplications
	// NeedsNoQuorum marks a change that acts on one broker only, or that an operator needs while the catalog has
	// no quorum.
	NeedsNoQuorum
	// ShowsStatus marks a route that an operator needs to examine a cluster without a quorum. Even a broker that has
	// not caught up, or whose catalog is stale, serves it to callers with a permission on the cluster.
	ShowsStatus
	// ServesRecovery marks a change that the console, doctor or `felix cluster recover` needs. It is like
	// ShowsStatus, but only while the broker has no means to catch up.
	ServesRecovery
	// IgnoresCatalog means that the route works without a credential, and must not wait for the catalog.
	IgnoresCatalog
)

// A Parameter documents a query parameter or a header. Its Kind is a JSON Schema type.
type Parameter struct{ Name, Kind, Description string }

// An Operation is a route whose request has a body of type B, and whose response has a body of type R.
type Operation[B, R any] struct{ *Route }

type (
	// None is the type of an absent body. Its value is always nil.
	None *struct{}
	// Binary is the type of a body that is not JSON. The handler reads or writes such a body itself, so the value is
	// always nil.
	Binary *struct{}
	// Object is the type of a JSON object that has no Go type.
	Object = map[string]any
)

// A section is an OpenAPI tag, and a section of docs/reference/http-api.md.
type section struct {
	title, introduction string
	routes              []*Route
}

// add appends an operation to the section.
func (s *section) add[B, R any](route Route) Operation[B, R] {
	if route.Needs == (rbac.Requirement{}) {
		panic("BUG: rest: " + route.Pattern + " does not state the permission that it needs")
	}
	route.request, route.response = bodyType[B](), bodyType[R]()
	s.routes = append(s.routes, &route)
	return Operation[B, R]{&route}
}

func bodyType[T any]() reflect.Type {
	if t := reflect.TypeFor[T](); t != reflect.TypeFor[None]() {
		return t
	}
	return nil
}

// Routes returns all routes, including those that the OpenAPI document omits.
func Routes() []*Route {
	all := slices.Clone(undocumented.routes)
	for _, s := range sections {
		all = append(all, s.routes...)
	}
	return all
}

// Method returns the HTTP method in the pattern.
func (r *Route) Method() string {
	method, _, _ := strings.Cut(r.Pattern, " ")
	return method
}

// Path returns the path in the pattern, with its wildcards.
func (r *Route) Path() string {
	_, path, _ := strings.Cut(r.Pattern, " ")
	return path
}

// Has reports whether the route has the trait.
func (r *Route) Has(t Trait) bool { return r.Traits&t != 0 }
