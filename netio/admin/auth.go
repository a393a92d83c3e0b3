package admin

import (
	"cmp"
	"context"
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

// callerOf returns who has sent a request. For a public route that is nobody, until its handler finds out.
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
	s.routes[path][method] = func(plain http.ResponseWriter, r *http.Request) {
		w, who := &outcome{ResponseWriter: plain}, new(caller)
		r = r.WithContext(context.WithValue(r.Context(), callerKey{}, who))
		defer s.noteRefusal(w, r)
		w.Header().Set("Cache-Control", "no-store")
		if !need.Public {
			err := s.identify(r, who)
			if err == nil {
				err = who.grants.May(need, need.Object(r.PathValue))
			}
			if err != nil {
				answerError(w, err)
				return
			}
		}
		handle(w, r.WithContext(catalog.WithCause(r.Context(), s.cause(r))))
	}
}

func bearer(r *http.Request) string {
	if scheme, token, _ := strings.Cut(r.Header.Get("Authorization"), " "); strings.EqualFold(scheme, "Bearer") {
		return token
	}
	return ""
}

func placeOf(r *http.Request) *place { return r.Context().Value(placeKey{}).(*place) }

// root is whoever comes by the socket.
var root = rights.Identity{Root: true, Principal: "root"}

// identify finds out who has sent a request.
func (s *Server) identify(r *http.Request, who *caller) error {
	if placeOf(r).local {
		*who = caller{Identity: root, grants: rights.NewTenant("").Grants(root)}
		return nil
	}
	token := bearer(r)
	shown := identity.Presented{
		Tenant:   cmp.Or(identity.TenantOf(token), r.PathValue("tenant"), r.URL.Query().Get("tenant"), "default"),
		Token:    token,
		Audience: identity.ControlPlane,
	}
	if r.TLS != nil {
		shown.Certificates = r.TLS.PeerCertificates
	}
	session, err := s.config.Sessions.Open(shown, s.config.Now())
	if err != nil {
		return err
	}
	defer s.config.Sessions.Close(session)
	s.places.know(placeOf(r))
	who.Identity, who.expires = session.Identity, session.Expires
	who.grants, _, err = session.Grants()
	return err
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
