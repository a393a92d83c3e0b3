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

	"felix/broker/internal/admin/web"
	"felix/broker/internal/catalog"
	"felix/broker/internal/service/auth"
	"felix/broker/internal/service/auth/jwks"
	"felix/broker/rbac"
	"felix/broker/rest"
)

// This file implements sign-in for the web console. A session consists of two random secrets, and a
// request must present both. The cookie secret is hidden from scripts, but the browser sends it to
// every port of the host. The header secret ("proof" in JSON) is kept in the page's localStorage,
// where only the console's own origin can read it.

const (
	// sessionSecretHeader is the request header that carries a console session's second secret,
	// which must accompany the session cookie.
	sessionSecretHeader = "Felix-Session"
	// maxConsoleSessions limits the number of sessions. At the limit, a sign-in evicts a session.
	// The victim is chosen by the tenant with the most sessions, then by the principal with the
	// most sessions, and then by the longest idle time.
	maxConsoleSessions = 1024
	// sessionIdleTimeout is how long a session lasts without a request.
	sessionIdleTimeout = 12 * time.Hour
	// maxIdentityProviderCalls and maxIdentityProviderCallsPerTenant limit the requests that wait for an
	// identity provider. Further requests wait for up to headerTimeout and then fail as busy.
	maxIdentityProviderCalls          = 16
	maxIdentityProviderCallsPerTenant = 2
)

var errSignedOut = fmt.Errorf("%w: the session has ended, or the broker has restarted; sign in again",
	auth.ErrUnauthenticated)

// A sessionID identifies a console session. It is the hash of the session's cookie secret and
// header secret.
type sessionID [sha256.Size]byte

func newSessionID(cookie, headerSecret string) sessionID {
	return sha256.Sum256([]byte(cookie + "\n" + headerSecret))
}

// A consoleSession is the session of a browser that has signed in to the console. Its auth.Session
// stays open, so that revoking the credential also ends the console session.
type consoleSession struct {
	*auth.Session // replaced only by a request that holds both turn and sessionTable.mu
	lastUsed      time.Time

	turn                 chan struct{} // capacity 1; guards providerRefreshToken
	providerRefreshToken string        // empty if the session ends with its credential
}

// A sessionTable holds the console sessions of this broker. It is safe for concurrent use.
type sessionTable struct {
	authSessions *auth.Sessions
	mu           sync.Mutex
	byID         map[sessionID]*consoleSession
}

// add stores an open session and takes ownership of it. It also removes idle sessions, and evicts a
// session if the table is full.
func (l *sessionTable) add(id sessionID, session *auth.Session, providerRefreshToken string, now time.Time) {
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
	l.byID[id] = &consoleSession{session, now, make(chan struct{}, 1), providerRefreshToken}
}

// replace takes ownership of renewed, and makes it the credential of a session. It returns false if the session has
// ended or belongs to another principal.
func (l *sessionTable) replace(id sessionID, renewed *auth.Session) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	found := l.byID[id]
	if found == nil || found.Principal != renewed.Principal {
		l.authSessions.Close(renewed)
		return false
	}
	l.authSessions.Close(found.Session)
	found.Session = renewed
	return true
}

// getAndTouch returns a session and resets its idle timer. It returns nil if the session does not exist or
// has been idle for too long.
func (l *sessionTable) getAndTouch(id sessionID, now time.Time) *consoleSession {
	l.mu.Lock()
	defer l.mu.Unlock()
	found := l.byID[id]
	if found == nil || now.Sub(found.lastUsed) > sessionIdleTimeout {
		return nil
	}
	found.lastUsed = now
	return found
}

func (l *sessionTable) remove(id sessionID) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.removeLocked(id)
}

func (l *sessionTable) removeLocked(id sessionID) {
	if found := l.byID[id]; found != nil {
		delete(l.byID, id)
		l.authSessions.Close(found.Session)
	}
}

// sessionCookie returns the session cookie without a value. Its name includes the port, because
// browsers share cookies among all brokers on one host, including brokers reached through local
// tunnels.
func sessionCookie(r *web.Request) *http.Cookie {
	_, port, _ := net.SplitHostPort(r.Host)
	return &http.Cookie{
		Name: "felix" + port, Path: "/", HttpOnly: true, SameSite: http.SameSiteStrictMode,
		Secure: r.TLS != nil || strings.HasPrefix(r.Header.Get("Origin"), "https:"),
	}
}

// sessionIDOf returns the ID of the session that a request presents, or the zero ID if it has no
// cookie.
func sessionIDOf(r *web.Request) sessionID {
	cookie, err := r.Cookie(sessionCookie(r).Name)
	if err != nil {
		return sessionID{}
	}
	return newSessionID(cookie.Value, r.Header.Get(sessionSecretHeader))
}

// authenticateSession identifies the caller by the request's console session.
func (s *Server) authenticateSession(r *web.Request) error {
	id, now := sessionIDOf(r), s.config.Now()
	found := s.consoleSessions.getAndTouch(id, now)
	if found == nil {
		return errSignedOut
	}
	session, err := s.currentSession(r, found, now)
	if err == nil {
		err = s.setCaller(r, session)
	}
	if errors.Is(err, auth.ErrBusy) {
		return err // the session is valid again once the broker has recovered
	}
	if err == errSignedOut || errors.Is(err, auth.ErrRevoked) || errors.Is(err, auth.ErrSessionExpired) {
		s.consoleSessions.remove(id)
	}
	return err
}

// routeByConsoleFeature maps each optional console feature to the route that it needs. The console shows
// a feature only to users who are authorized for its route.
var routeByConsoleFeature = map[string]*rest.Route{
	"read": rest.ListRecords.Route, "publish": rest.PublishRecord.Route,
	"settings": rest.ListSettings.Route, "reload": rest.Reload.Route,
	"redrive": rest.RedriveDeadLetters.Route, "discard": rest.DiscardDeadLetters.Route, "reset": rest.ResetGroup.Route,
	"describe": rest.GetStream.Route, "change": rest.PatchStream.Route, "delete": rest.DeleteStream.Route,
	"list_keys": rest.ListKeys.Route, "create_key": rest.CreateKey.Route, "revoke_key": rest.DeleteKey.Route,
	"grant": rest.AddRoleBinding.Route, "revoke_rule": rest.RemoveRule.Route,
	"list_connections": rest.ListConnections.Route, "list_all_connections": rest.ListAllConnections.Route,
	"close_connection": rest.CloseConnection.Route, "close_any_connection": rest.CloseAnyConnection.Route,
}

// A sessionInfo describes the console's current user. It is the response of GET /console/session.
type sessionInfo struct {
	SignedIn        bool            `json:"signed_in"`
	Principal       string          `json:"principal,omitempty"`
	AllowedFeatures map[string]bool `json:"allowed,omitempty"` // keyed like routeByConsoleFeature
	Error           string          `json:"error,omitempty"`   // why authentication failed
	Issuers         []string        `json:"issuers,omitempty"` // identity providers at which the user can sign in

	// IsAccountRejected means that the broker has no identities, and does not admit the account that runs the browser.
	IsAccountRejected bool `json:"account_rejected,omitzero"`

	Tenant string `json:"tenant,omitempty"` // the tenant to which the permissions apply
	// CreatableNamespaces lists the tenant's namespaces in which the user may create a stream.
	CreatableNamespaces []string `json:"creatable_namespaces,omitempty"`
}

// getSession describes the current user and the features that the user may use on the tenant,
// namespace, stream and group in the query. Without a stream, it uses the user's own tenant.
func (s *Server) getSession(r *web.Request, _ rest.None) (any, error) {
	caller, response := r.Caller, sessionInfo{AllowedFeatures: map[string]bool{}}
	name := func(param string) string { return cmp.Or(r.FormValue(param), "default") }
	err := s.authenticate(r)
	if errors.Is(err, auth.ErrBusy) {
		return nil, err // the console retries, and keeps its session
	}
	if err != nil {
		response.Error = err.Error()
		response.IsAccountRejected = errors.Is(err, auth.ErrAccountRejected)
		for _, issuer := range issuersOf(s.config.Catalog.Access.Tenant(name("tenant")), nil) {
			if issuer.ConsoleOAuthClient.ClientID != "" {
				response.Issuers = append(response.Issuers, issuer.URL)
			}
		}
	} else {
		response.SignedIn, response.Principal = true, caller.Principal
		response.Tenant = name("tenant")
		if r.FormValue("stream") == "" {
			response.Tenant = cmp.Or(caller.Tenant, response.Tenant)
			response.CreatableNamespaces = s.creatableNamespaces(caller.Grants, response.Tenant)
		}
		r.Form.Set("tenant", response.Tenant)
		for feature, route := range routeByConsoleFeature {
			need := route.Needs
			response.AllowedFeatures[feature] = caller.Grants.Authorize(need, need.ResolveObject(name)) == nil
		}
	}
	r.Writer.Header().Set(web.ConsoleVersionHeader, assetsVersion())
	return response, nil
}

// creatableNamespaces returns those of a tenant's first catalog.MaxPageSize namespaces in which grants allows the
// creation of a stream.
func (s *Server) creatableNamespaces(grants *rbac.Grants, tenant string) (names []string) {
	need := rest.CreateStream.Needs
	// The only error is that the tenant does not exist, and it then has no namespaces.
	all, _, _ := s.config.Catalog.Namespaces(tenant, catalog.Page{Limit: catalog.MaxPageSize})
	for _, n := range all {
		if grants.AllowedActions(rbac.ObjectAt(tenant, n.Name))&need.Actions == need.Actions {
			names = append(names, n.Name)
		}
	}
	return names
}

func (s *Server) signInWithAPIKey(r *web.Request, _ rest.None) (rest.Object, error) {
	return s.signIn(r, presentedCredentials(r), "")
}

// signIn starts a new console session and ends the request's previous session, if any. It sets the
// cookie and returns a response body that contains the session's header secret.
func (s *Server) signIn(r *web.Request, credentials auth.Request, providerRefreshToken string) (rest.Object, error) {
	session, err := s.openCredentials(r, credentials)
	if err != nil {
		return nil, err
	}
	caller := r.Caller
	err = s.setCaller(r, session)
	if err == nil && caller.Grants.IsEmpty() {
		err = noPermissionsError(&session.Credential, false)
	}
	if err != nil {
		s.config.Sessions.Close(session)
		return nil, err
	}
	cookie, proof := sessionCookie(r), rand.Text()
	cookie.Value = rand.Text()
	s.consoleSessions.remove(sessionIDOf(r))
	s.consoleSessions.add(newSessionID(cookie.Value, proof), session, providerRefreshToken, s.config.Now())
	http.SetCookie(r.Writer, cookie)
	event := s.newAuditEvent(r, "sign_in")
	event.Tenant = session.Tenant
	s.config.Catalog.Audit.RecordRateLimited(event)
	return rest.Object{"proof": proof}, nil
}

func (s *Server) signOut(r *web.Request, _ rest.None) (rest.None, error) {
	s.consoleSessions.remove(sessionIDOf(r))
	cookie := sessionCookie(r)
	cookie.MaxAge = -1
	http.SetCookie(r.Writer, cookie)
	return nil, nil
}

// withCodeFlow returns a handler for one step of the OAuth authorization code flow. Each tenant
// has its own redirect URI to prevent mix-up attacks (RFC 9700, section 4.4). With a shared URI,
// one tenant's provider could forward a browser to another tenant's provider and then receive the
// code.
func (s *Server) withCodeFlow(
	step func(*web.Request, *jwks.AuthCodeFlow) (rest.Object, error),
) web.Handler[rest.CodeFlowRequest, rest.Object] {
	return func(r *web.Request, body rest.CodeFlowRequest) (rest.Object, error) {
		tenant := r.PathValue("tenant")
		flow := jwks.AuthCodeFlow{
			RedirectURI:  r.Header.Get("Origin") + oauthRedirectPathPrefix + tenant,
			Code:         body.Code,
			PKCEVerifier: body.PKCEVerifier,
		}
		flow.Issuer = s.config.Catalog.Access.Tenant(tenant).Issuers[body.Issuer]
		if flow.Issuer.ConsoleOAuthClient.ClientID == "" {
			return nil, fmt.Errorf("issuer %w: %.200q; an administrator can add it: "+
				"felix issuer add --console-client-id", rbac.ErrNotFound, body.Issuer)
		}
		release, err := s.acquireProviderSlot(r)
		if err != nil {
			return nil, err
		}
		defer release()
		return step(r, &flow)
	}
}

// acquireProviderSlot waits until the tenant in the request's path may call an identity provider. It
// returns the function that releases the slot, or an error that wraps web.ErrBusy.
func (s *Server) acquireProviderSlot(r *web.Request) (release func(), err error) {
	release, err = web.AcquireSlot(r.Context(), s.identityProviderSlots, r.PathValue("tenant"), headerTimeout)
	if err != nil {
		return nil, fmt.Errorf("other sign-ins or calls to identity providers are in progress: %w", web.ErrBusy)
	}
	return release, nil
}

// beginCodeFlow returns the provider's authorization URL, and the state and PKCE verifier that the
// page must store.
func (s *Server) beginCodeFlow(r *web.Request, flow *jwks.AuthCodeFlow) (rest.Object, error) {
	state := rand.Text()
	flow.PKCEVerifier = rand.Text() + rand.Text() // RFC 7636 requires at least 43 characters
	url, err := s.config.ProviderKeys.AuthorizeURL(r.Context(), flow, state)
	if err != nil {
		return nil, fmt.Errorf("%w; %w", err, web.ErrBusy)
	}
	return rest.Object{"url": url, "state": state, "verifier": flow.PKCEVerifier}, nil
}

// signInWithAuthCode redeems an authorization code at the provider and starts a session with the
// resulting token.
func (s *Server) signInWithAuthCode(r *web.Request, flow *jwks.AuthCodeFlow) (rest.Object, error) {
	tokens, err := s.config.ProviderKeys.RedeemCode(r.Context(), flow)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", auth.ErrUnauthenticated, err)
	}
	credentials, err := s.acceptedToken(r, tokens)
	if err != nil {
		return nil, err
	}
	return s.signIn(r, credentials, tokens.Refresh)
}
