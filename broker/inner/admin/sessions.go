package admin

import (
	"cmp"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"felix/broker/inner/auth"
	"felix/broker/inner/auth/jwks"
	"felix/broker/rbac"
)

// This file signs browsers in. A session has two random halves, and a request needs both: the cookie, which scripts
// cannot read but every port of the host is sent, and the proof, which only the page's origin has, in localStorage.

const (
	proofHeader = "Felix-Session"
	// maxConsoleSessions bounds the sessions. Beyond it one ends of the tenant and the principal that have most.
	maxConsoleSessions = 1024
	// sessionIdleTimeout is how long a session lasts without a request.
	sessionIdleTimeout = 12 * time.Hour
	// maxProviderCalls bounds the calls to identity providers for people who are not signed in. Others are refused.
	maxProviderCalls = 4
)

var errSignedOut = fmt.Errorf("%w: the session has ended, or the broker has restarted; sign in again",
	auth.ErrUnauthenticated)

// A sessionID is the hash of a session's cookie and proof.
type sessionID [sha256.Size]byte

func newSessionID(cookie, proof string) sessionID {
	return sha256.Sum256([]byte(cookie + "\n" + proof))
}

// A consoleSession is a console session. It holds its identity.Session open as a stream does, so revocation reaches it.
type consoleSession struct {
	*auth.Session
	lastUsed time.Time
}

// sessionTable are the console sessions of this broker.
type sessionTable struct {
	sessions *auth.Sessions
	mu       sync.Mutex
	byID     map[sessionID]*consoleSession
}

// add takes over an open session.
func (l *sessionTable) add(id sessionID, session *auth.Session, now time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()
	tenants, principals := map[string]int{}, map[string]int{}
	for other, info := range l.byID {
		if now.Sub(info.lastUsed) > sessionIdleTimeout {
			l.removeLocked(other)
			continue
		}
		tenants[info.Tenant]++
		principals[info.Principal]++
	}
	if len(l.byID) == maxConsoleSessions {
		l.removeLocked(slices.MaxFunc(slices.Collect(maps.Keys(l.byID)), func(i, j sessionID) int {
			a, b := l.byID[i], l.byID[j]
			return cmp.Or(tenants[a.Tenant]-tenants[b.Tenant], principals[a.Principal]-principals[b.Principal],
				b.lastUsed.Compare(a.lastUsed))
		}))
	}
	l.byID[id] = &consoleSession{session, now}
}

// use returns the session of a login, nil when there is none.
func (l *sessionTable) use(id sessionID, now time.Time) *auth.Session {
	l.mu.Lock()
	defer l.mu.Unlock()
	found := l.byID[id]
	if found == nil || now.Sub(found.lastUsed) > sessionIdleTimeout {
		return nil
	}
	found.lastUsed = now
	return found.Session
}

func (l *sessionTable) remove(id sessionID) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.removeLocked(id)
}

func (l *sessionTable) removeLocked(id sessionID) {
	if found := l.byID[id]; found != nil {
		delete(l.byID, id)
		l.sessions.Close(found.Session)
	}
}

// sessionCookie returns the cookie without its value. The port is in the name, since brokers on one host, or behind
// tunnels to it, share their cookies.
func sessionCookie(r *http.Request) *http.Cookie {
	_, port, _ := net.SplitHostPort(r.Host)
	return &http.Cookie{
		Name: "felix" + port, Path: "/", HttpOnly: true, SameSite: http.SameSiteStrictMode,
		Secure: r.TLS != nil || strings.HasPrefix(r.Header.Get("Origin"), "https:"),
	}
}

func sessionIDOf(r *http.Request) sessionID {
	cookie, err := r.Cookie(sessionCookie(r).Name)
	if err != nil {
		return sessionID{}
	}
	return newSessionID(cookie.Value, r.Header.Get(proofHeader))
}

// authenticateSession finds out whose session a request has. That of a key ends with the key. That of a provider's token,
// which is good for minutes, goes on for as long as open streams do.
func (s *Server) authenticateSession(r *http.Request, caller *callerInfo) error {
	id, now := sessionIDOf(r), s.config.Now()
	session := s.consoleSessions.use(id, now)
	if session == nil {
		return errSignedOut
	}
	var until time.Time
	if session.Kind != auth.ProviderToken {
		s.config.Catalog.ViewAccess(session.Tenant, func(t *rbac.Tenant) { until = session.ExpiresAt(t) })
	}
	err := errSignedOut
	if until.IsZero() || now.Before(until) {
		err = s.setCaller(r, caller, session)
	}
	if err == errSignedOut || errors.Is(err, auth.ErrRevoked) || errors.Is(err, auth.ErrSessionExpired) {
		s.consoleSessions.remove(id)
	}
	return err
}

// consoleFeatures are the routes that a page offers only to those who may use them.
var consoleFeatures = map[string]string{
	"read": "GET" + recordsPath, "publish": "POST" + recordsPath,
	"settings": "GET /v1/settings", "reload": "POST /v1/reload",
}

// A sessionInfo is what a page is told of its user.
type sessionInfo struct {
	SignedIn  bool            `json:"known"`
	Principal string          `json:"principal,omitempty"`
	Allowed   map[string]bool `json:"may,omitempty"`     // of offers
	Error     string          `json:"why,omitempty"`     // the user is not known
	Issuers   []string        `json:"issuers,omitempty"` // at which the user can sign in
}

// getSession says who the user is, and what they may do with the parameters tenant, namespace and stream.
func (s *Server) getSession(w http.ResponseWriter, r *http.Request) {
	caller, response := callerOf(r), sessionInfo{Allowed: map[string]bool{}}
	name := func(what string) string { return cmp.Or(r.FormValue(what), "default") }
	if err := s.authenticate(r, caller); err != nil {
		response.Error = err.Error()
		s.config.Catalog.ViewAccess(name("tenant"), func(t *rbac.Tenant) {
			for _, issuer := range issuersOf(t, nil) {
				if issuer.Console.ClientID != "" {
					response.Issuers = append(response.Issuers, issuer.URL)
				}
			}
		})
	} else {
		response.SignedIn, response.Principal = true, caller.Principal
		for feature, route := range consoleFeatures {
			need := rbac.RouteRequirements[route]
			response.Allowed[feature] = caller.grants.Authorize(need, need.Object(name)) == nil
		}
	}
	w.Header().Set(versionHeader, assetsVersion())
	writeJSON(w, http.StatusOK, response)
}

func (s *Server) signInByKey(w http.ResponseWriter, r *http.Request) {
	response, err := s.signIn(w, r, presentedCredentials(r))
	writeResult(w, response, err)
}

// signIn begins a session in place of the one that the request has. It sets the cookie and returns the proof.
func (s *Server) signIn(w http.ResponseWriter, r *http.Request, credentials auth.Request) (any, error) {
	session, err := s.config.Sessions.Open(credentials, s.config.Now())
	if err != nil {
		return nil, err
	}
	caller := callerOf(r)
	if err = s.setCaller(r, caller, session); err == nil && session.Kind == auth.ProviderToken && caller.grants.IsEmpty() {
		err = noPermissionsError(&session.Credential, false) // a provider may vouch for the whole world
	}
	if err != nil {
		s.config.Sessions.Close(session)
		return nil, err
	}
	cookie, proof := sessionCookie(r), rand.Text()
	cookie.Value = rand.Text()
	s.consoleSessions.remove(sessionIDOf(r))
	s.consoleSessions.add(newSessionID(cookie.Value, proof), session, s.config.Now())
	http.SetCookie(w, cookie)
	event := s.auditEvent(r, "sign_in")
	event.Tenant = session.Tenant
	s.config.Catalog.NoteRepeated(event)
	return object{"proof": proof}, nil
}

func (s *Server) signOut(w http.ResponseWriter, r *http.Request) {
	s.consoleSessions.remove(sessionIDOf(r))
	cookie := sessionCookie(r)
	cookie.MaxAge = -1
	http.SetCookie(w, cookie)
	w.WriteHeader(http.StatusNoContent)
}

// codeFlowRequest is the body of both steps of the code flow. The page keeps state and verifier between them, so that
// strangers cost the broker no memory.
type codeFlowRequest struct {
	Issuer   string `json:"issuer"`
	Code     string `json:"code"`
	Verifier string `json:"verifier"`
}

// codeFlowHandler serves a step of the code flow. Each tenant has a redirect URI of its own: with a shared one, the provider
// of one tenant could pass a browser on to that of another and be handed the code (RFC 9700, 4.4).
func (s *Server) codeFlowHandler(step func(http.ResponseWriter, *http.Request, *jwks.Flow) (any, error)) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		var body codeFlowRequest
		if !readBody(w, r, &body) {
			return
		}
		tenant := r.PathValue("tenant")
		flow := jwks.Flow{RedirectURI: r.Header.Get("Origin") + redirectPathPrefix + tenant, Code: body.Code, Verifier: body.Verifier}
		s.config.Catalog.ViewAccess(tenant, func(t *rbac.Tenant) { flow.Issuer = t.Issuers[body.Issuer] })
		if flow.Issuer.Console.ClientID == "" {
			writeFailure(w, fmt.Errorf("issuer %w: %.200q; an administrator can add it: felix issuer add --console-client-id",
				rbac.ErrNotFound, body.Issuer))
			return
		}
		select {
		case s.providerCalls <- struct{}{}:
			defer func() { <-s.providerCalls }()
			response, err := step(w, r, &flow)
			writeResult(w, response, err)
		case <-r.Context().Done(): // the connection was closed, perhaps to make room for another
		case <-time.After(headerTimeout): // in line, so that strangers who keep asking do not take every turn
			writeFailure(w, fmt.Errorf("%d people are signing in: %w", maxProviderCalls, errBusy))
		}
	}
}

func (s *Server) beginCodeFlow(_ http.ResponseWriter, r *http.Request, flow *jwks.Flow) (any, error) {
	state := rand.Text()
	flow.Verifier = rand.Text() + rand.Text() // RFC 7636 wants 43 characters
	url, err := s.config.Providers.AuthorizeURL(r.Context(), flow, state)
	if err != nil {
		return nil, fmt.Errorf("%w; %w", err, errBusy)
	}
	return object{"url": url, "state": state, "verifier": flow.Verifier}, nil
}

func (s *Server) signInByCode(w http.ResponseWriter, r *http.Request, flow *jwks.Flow) (any, error) {
	token, idToken, err := s.config.Providers.Redeem(r.Context(), flow)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", auth.ErrUnauthenticated, err)
	}
	// Which of the two is a JWT for the broker depends on the provider.
	if _, err = s.verifyToken(r, token); err != nil && idToken != "" {
		token = idToken
		_, err = s.verifyToken(r, token)
	}
	if err != nil {
		return nil, err
	}
	return s.signIn(w, r, auth.Request{Tenant: r.PathValue("tenant"), Token: token, Audience: auth.AudienceControlPlane})
}
