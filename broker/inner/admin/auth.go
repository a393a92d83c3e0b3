package admin

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"io"
	"net/http"
	"strings"
	"time"
	"unicode/utf8"

	"felix/broker/api"
	"felix/broker/inner/auth"
	"felix/broker/inner/catalog"
	"felix/broker/rbac"
	"felix/netio/wire"
)

// A caller is who has sent a request.
type caller struct {
	rbac.Identity
	grants  *rbac.Grants
	expires time.Time // zero: never
	encoded []byte    // for another broker that judges the request; nil for the socket
}

type callerKey struct{}

// callerOf returns who has sent a request. For a public route that is nobody, until its handler finds out.
func callerOf(r *http.Request) *caller { return r.Context().Value(callerKey{}).(*caller) }

// serve answers requests that rights.Routes has a row for, when their caller may send them. callerOf tells the handler
// who that is, and what a handler changes in the catalog is kept with its cause.
func (s *Server) serve(pattern string, handle http.HandlerFunc) {
	need, ok := rbac.RouteRequirements[pattern]
	if !ok {
		panic(fmt.Sprintf("BUG: admin: %q has no row in rights.Routes", pattern))
	}
	handle = s.withCurrentCatalog(pattern, need, handle)
	method, path, _ := strings.Cut(pattern, " ")
	if s.routes[path] == nil {
		s.routes[path] = methods{}
		s.mux.Handle(path, s.routes[path])
	}
	s.routes[path][method] = func(plain http.ResponseWriter, r *http.Request) {
		w, who := &outcome{ResponseWriter: plain}, new(caller)
		r = r.WithContext(context.WithValue(r.Context(), callerKey{}, who))
		defer s.noteRefusal(w, r, pattern)
		w.Header().Set("Cache-Control", "no-store")
		if !need.Public {
			err := s.authorize(r, need)
			if err == nil && r.ContentLength != 0 {
				// Again after the body, which a sender who is about to lose a right could hold back.
				body, _ := io.ReadAll(io.LimitReader(r.Body, maxBodyBytes+1)) // readBody refuses what is cut or too long
				r.Body = io.NopCloser(bytes.NewReader(body))
				err = s.authorize(r, need)
			}
			if err != nil {
				w.lacks.Action, w.lacks.Object = need.ActionAndObject(need.Object(r.PathValue))
				answerError(w, err)
				return
			}
			w.notFoundReason = func() string { return s.notFoundReason(r) }
		}
		if !utf8.ValidString(r.URL.Path) {
			// Path values such as principals are stored as JSON, which would change them.
			writeError(w, http.StatusBadRequest, api.CodeInvalidRequest,
				fmt.Sprintf("the path %.200q is not valid UTF-8; check its escapes", r.URL.Path))
			return
		}
		handle(w, r.WithContext(catalog.WithCause(r.Context(), s.cause(r))))
	}
}

func (s *Server) authorize(r *http.Request, need rbac.Requirement) error {
	who := callerOf(r)
	if err := s.identify(r, who); err != nil {
		who.Principal = auth.PrincipalOf(err)
		return err
	}
	return who.grants.Authorize(need, need.Object(r.PathValue))
}

func bearer(r *http.Request) string {
	if scheme, token, _ := strings.Cut(r.Header.Get("Authorization"), " "); strings.EqualFold(scheme, "Bearer") {
		return token
	}
	return ""
}

func placeOf(r *http.Request) *place { return r.Context().Value(placeKey{}).(*place) }

// root is whoever comes by the socket.
var root = rbac.Identity{Root: true, Principal: "root"}

// identify finds out who has sent a request.
func (s *Server) identify(r *http.Request, who *caller) error {
	if placeOf(r).local {
		*who = caller{Identity: root, grants: rbac.NewTenant("").Grants(root)}
		return nil
	}
	if bearer(r) == "" && r.Header.Get(proofHeader) != "" {
		return s.identifyLogin(r, who)
	}
	session, err := s.config.Sessions.Open(presented(r), s.config.Now())
	if err != nil {
		return err
	}
	defer s.config.Sessions.Close(session)
	return s.admit(r, who, session)
}

// presented returns the token and the certificates of a request.
func presented(r *http.Request) auth.Request {
	token := bearer(r)
	shown := auth.Request{
		Tenant:   cmp.Or(api.TenantOf(token), r.PathValue("tenant"), r.URL.Query().Get("tenant"), "default"),
		Token:    token,
		Audience: auth.AudienceControlPlane,
	}
	if len(shown.Tenant) > wire.MaxNameBytes {
		shown.Tenant = "" // there is no such tenant, and a session would keep the name
	}
	if r.TLS != nil {
		shown.Certificates = r.TLS.PeerCertificates
	}
	return shown
}

// admit makes the owner of a session the caller of a request.
func (s *Server) admit(r *http.Request, who *caller, session *auth.Session) (err error) {
	s.places.know(placeOf(r), session.Tenant)
	who.Identity, who.expires, who.encoded = session.Identity, session.Expires, session.EncodedIdentity()
	who.Revalidate = session.Check
	who.grants, _, err = session.Grants()
	return err
}

func (s *Server) rotateSecret(w http.ResponseWriter, r *http.Request) {
	var body api.RotateSecretRequest
	if readBody(w, r, &body) {
		answerDeleted(w, s.config.RotateSecret(r.Context(), body.Leaked))
	}
}
