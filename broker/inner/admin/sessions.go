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
	// maxLogins bounds the sessions. Beyond it one ends of the tenant and the principal that have most.
	maxLogins = 1024
	// loginIdle is how long a session lasts without a request.
	loginIdle = 12 * time.Hour
	// maxProviderCalls bounds the calls to identity providers for people who are not signed in. Others are refused.
	maxProviderCalls = 4
)

var errSignedOut = fmt.Errorf("%w: the session has ended, or the broker has restarted; sign in again",
	auth.ErrUnauthenticated)

// A loginID is the hash of a session's cookie and proof.
type loginID [sha256.Size]byte

func loginIDOf(cookie, proof string) loginID { return sha256.Sum256([]byte(cookie + "\n" + proof)) }

// A login is a console session. It holds its identity.Session open as a stream does, so revocation reaches it.
type login struct {
	*auth.Session
	used time.Time
}

// logins are the console sessions of this broker.
type logins struct {
	sessions *auth.Sessions
	mu       sync.Mutex
	all      map[loginID]*login
}

// add takes over an open session.
func (l *logins) add(id loginID, session *auth.Session, now time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()
	tenants, principals := map[string]int{}, map[string]int{}
	for other, its := range l.all {
		if now.Sub(its.used) > loginIdle {
			l.endLocked(other)
			continue
		}
		tenants[its.Tenant]++
		principals[its.Principal]++
	}
	if len(l.all) == maxLogins {
		l.endLocked(slices.MaxFunc(slices.Collect(maps.Keys(l.all)), func(i, j loginID) int {
			a, b := l.all[i], l.all[j]
			return cmp.Or(tenants[a.Tenant]-tenants[b.Tenant], principals[a.Principal]-principals[b.Principal],
				b.used.Compare(a.used))
		}))
	}
	l.all[id] = &login{session, now}
}

// use returns the session of a login, nil when there is none.
func (l *logins) use(id loginID, now time.Time) *auth.Session {
	l.mu.Lock()
	defer l.mu.Unlock()
	found := l.all[id]
	if found == nil || now.Sub(found.used) > loginIdle {
		return nil
	}
	found.used = now
	return found.Session
}

func (l *logins) end(id loginID) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.endLocked(id)
}

func (l *logins) endLocked(id loginID) {
	if found := l.all[id]; found != nil {
		delete(l.all, id)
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

func loginOf(r *http.Request) loginID {
	cookie, err := r.Cookie(sessionCookie(r).Name)
	if err != nil {
		return loginID{}
	}
	return loginIDOf(cookie.Value, r.Header.Get(proofHeader))
}

// identifyLogin finds out whose session a request has. That of a key ends with the key. That of a provider's token,
// which is good for minutes, goes on for as long as open streams do.
func (s *Server) identifyLogin(r *http.Request, who *caller) error {
	id, now := loginOf(r), s.config.Now()
	session := s.logins.use(id, now)
	if session == nil {
		return errSignedOut
	}
	var until time.Time
	if session.Kind != auth.ProviderToken {
		s.config.Catalog.ViewAccess(session.Tenant, func(t *rbac.Tenant) { until = session.ExpiresAt(t) })
	}
	err := errSignedOut
	if until.IsZero() || now.Before(until) {
		err = s.admit(r, who, session)
	}
	if err == errSignedOut || errors.Is(err, auth.ErrRevoked) || errors.Is(err, auth.ErrSessionExpired) {
		s.logins.end(id)
	}
	return err
}

// offers are the routes that a page offers only to those who may use them.
var offers = map[string]string{
	"read": "GET" + recordsPath, "publish": "POST" + recordsPath,
	"settings": "GET /v1/settings", "reload": "POST /v1/reload",
}

// A visitor is what a page is told of its user.
type visitor struct {
	Known     bool            `json:"known"`
	Principal string          `json:"principal,omitempty"`
	May       map[string]bool `json:"may,omitempty"`     // of offers
	Why       string          `json:"why,omitempty"`     // the user is not known
	Issuers   []string        `json:"issuers,omitempty"` // at which the user can sign in
}

// getSession says who the user is, and what they may do with the parameters tenant, namespace and stream.
func (s *Server) getSession(w http.ResponseWriter, r *http.Request) {
	who, answer := callerOf(r), visitor{May: map[string]bool{}}
	name := func(what string) string { return cmp.Or(r.FormValue(what), "default") }
	if err := s.identify(r, who); err != nil {
		answer.Why = err.Error()
		s.config.Catalog.ViewAccess(name("tenant"), func(t *rbac.Tenant) {
			for _, issuer := range issuersOf(t, nil) {
				if issuer.Console.ClientID != "" {
					answer.Issuers = append(answer.Issuers, issuer.URL)
				}
			}
		})
	} else {
		answer.Known, answer.Principal = true, who.Principal
		for offer, route := range offers {
			need := rbac.RouteRequirements[route]
			answer.May[offer] = who.grants.Authorize(need, need.Object(name)) == nil
		}
	}
	w.Header().Set(versionHeader, assetsVersion())
	writeJSON(w, http.StatusOK, answer)
}

func (s *Server) signInByKey(w http.ResponseWriter, r *http.Request) {
	answer, err := s.signIn(w, r, presented(r))
	answerWith(w, answer, err)
}

// signIn begins a session in place of the one that the request has. It sets the cookie and returns the proof.
func (s *Server) signIn(w http.ResponseWriter, r *http.Request, shown auth.Request) (any, error) {
	session, err := s.config.Sessions.Open(shown, s.config.Now())
	if err != nil {
		return nil, err
	}
	who := callerOf(r)
	if err = s.admit(r, who, session); err == nil && session.Kind == auth.ProviderToken && who.grants.IsEmpty() {
		err = nothingGranted(&session.Credential, false) // a provider may vouch for the whole world
	}
	if err != nil {
		s.config.Sessions.Close(session)
		return nil, err
	}
	cookie, proof := sessionCookie(r), rand.Text()
	cookie.Value = rand.Text()
	s.logins.end(loginOf(r))
	s.logins.add(loginIDOf(cookie.Value, proof), session, s.config.Now())
	http.SetCookie(w, cookie)
	event := s.event(r, "sign_in")
	event.Tenant = session.Tenant
	s.config.Catalog.NoteRepeated(event)
	return object{"proof": proof}, nil
}

func (s *Server) signOut(w http.ResponseWriter, r *http.Request) {
	s.logins.end(loginOf(r))
	cookie := sessionCookie(r)
	cookie.MaxAge = -1
	http.SetCookie(w, cookie)
	w.WriteHeader(http.StatusNoContent)
}

// codeRequest is the body of both steps of the code flow. The page keeps state and verifier between them, so that
// strangers cost the broker no memory.
type codeRequest struct {
	Issuer   string `json:"issuer"`
	Code     string `json:"code"`
	Verifier string `json:"verifier"`
}

// onProvider serves a step of the code flow. Each tenant has a redirect URI of its own: with a shared one, the provider
// of one tenant could pass a browser on to that of another and be handed the code (RFC 9700, 4.4).
func (s *Server) onProvider(step func(http.ResponseWriter, *http.Request, *jwks.Flow) (any, error)) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		var body codeRequest
		if !readBody(w, r, &body) {
			return
		}
		tenant := r.PathValue("tenant")
		flow := jwks.Flow{RedirectURI: r.Header.Get("Origin") + returnPath + tenant, Code: body.Code, Verifier: body.Verifier}
		s.config.Catalog.ViewAccess(tenant, func(t *rbac.Tenant) { flow.Issuer = t.Issuers[body.Issuer] })
		if flow.Issuer.Console.ClientID == "" {
			answerError(w, fmt.Errorf("issuer %w: %.200q; an administrator can add it: felix issuer add --console-client-id",
				rbac.ErrNotFound, body.Issuer))
			return
		}
		select {
		case s.providerCalls <- struct{}{}:
			defer func() { <-s.providerCalls }()
			answer, err := step(w, r, &flow)
			answerWith(w, answer, err)
		case <-r.Context().Done(): // the connection was closed, perhaps to make room for another
		case <-time.After(headerTimeout): // in line, so that strangers who keep asking do not take every turn
			answerError(w, fmt.Errorf("%d people are signing in: %w", maxProviderCalls, errBusy))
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
	if _, err = s.verify(r, token); err != nil && idToken != "" {
		token = idToken
		_, err = s.verify(r, token)
	}
	if err != nil {
		return nil, err
	}
	return s.signIn(w, r, auth.Request{Tenant: r.PathValue("tenant"), Token: token, Audience: auth.AudienceControlPlane})
}
