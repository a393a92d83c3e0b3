package admin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"time"

	"felix/netio/identity"
	"felix/replicate/catalog"
	"felix/replicate/rights"
)

// A caller is who has sent a request.
type caller struct {
	rights.Identity
	grants  *rights.Grants
	expires time.Time // zero: never
}

type callerKey struct{}

// callerOf returns who has sent a request that needs somebody.
func callerOf(r *http.Request) *caller { return r.Context().Value(callerKey{}).(*caller) }

// serve answers requests that rights.Routes has a row for, when their caller may send them. callerOf tells the handler
// who that is, and what a handler changes in the catalog is kept with its cause.
func (s *Server) serve(pattern string, handle http.HandlerFunc) {
	need, ok := rights.Routes[pattern]
	if !ok {
		panic(fmt.Sprintf("BUG: admin: %q has no row in rights.Routes", pattern))
	}
	method, path, _ := strings.Cut(pattern, " ")
	if s.routes[path] == nil {
		s.routes[path] = methods{}
		s.mux.Handle(path, s.routes[path])
	}
	if need.Public {
		s.routes[path][method] = handle
		return
	}
	s.routes[path][method] = func(w http.ResponseWriter, r *http.Request) {
		who, leave, err := s.identify(r)
		if err == nil {
			defer leave()
			err = who.grants.May(need, need.Object(r.PathValue))
		}
		switch {
		case errors.Is(err, rights.ErrForbidden):
			writeError(w, http.StatusForbidden, "forbidden", err.Error())
		case err != nil:
			w.Header().Set("WWW-Authenticate", "Bearer")
			writeError(w, http.StatusUnauthorized, "unauthenticated", err.Error())
		default:
			ctx := context.WithValue(r.Context(), callerKey{}, who)
			handle(w, r.WithContext(catalog.WithCause(ctx, catalog.Cause{
				Principal: who.Principal, From: cmp.Or(strings.TrimPrefix(r.RemoteAddr, "@"), "admin socket"), At: s.config.Now().Unix(),
			})))
		}
	}
}

func placeOf(r *http.Request) *place { return r.Context().Value(placeKey{}).(*place) }

// root is whoever comes by the socket.
var root = rights.Identity{Root: true, Principal: "root"}

// identify finds out who has sent a request. leave follows, when there is no error.
func (s *Server) identify(r *http.Request) (who *caller, leave func(), err error) {
	if placeOf(r).local {
		return &caller{Identity: root, grants: rights.NewTenant("").Grants(root)}, func() {}, nil
	}
	token, _ := strings.CutPrefix(r.Header.Get("Authorization"), "Bearer ")
	shown := identity.Presented{
		Tenant:   cmp.Or(identity.TenantOf(token), r.PathValue("tenant"), "default"),
		Token:    token,
		Audience: identity.ControlPlane,
	}
	if r.TLS != nil {
		shown.Certificates = r.TLS.PeerCertificates
	}
	session, err := s.config.Sessions.Open(shown, s.config.Now())
	if err != nil {
		return nil, nil, err
	}
	s.places.know(placeOf(r))
	leave = func() { s.config.Sessions.Close(session) }
	grants, _, err := session.Grants()
	if err != nil {
		leave()
		return nil, nil, err
	}
	return &caller{session.Identity, grants, session.Expires}, leave, nil
}

type rotateRequest struct {
	Leaked bool `json:"leaked"`
}

func (s *Server) rotateSecret(w http.ResponseWriter, r *http.Request) {
	var body rotateRequest
	if readBody(w, r, &body) {
		answerDeleted(w, s.config.RotateSecret(body.Leaked))
	}
}
