package service

import (
	"cmp"
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"sync/atomic"
	"time"
	"unicode/utf8"

	"felix/broker/health"
	"felix/broker/internal/catalog"
	"felix/broker/internal/service/auth"
	"felix/broker/rbac"
	"felix/core/pace"
	"felix/netio"
	"felix/netio/flow"
	"felix/wal/record"
)

// maxClientNameRunes limits the name that a client gives itself. The rest is cut off.
const maxClientNameRunes = 128

// A Conn is the connection on which a client authenticates. Its methods must be safe for concurrent
// use.
type Conn interface {
	// Context returns a context that ends with the connection.
	Context() context.Context
	// RemoteAddr returns the client's address.
	RemoteAddr() net.Addr
	// Certificates returns the client's TLS certificate chain, leaf first.
	Certificates() []*x509.Certificate
	// OnSessionExpired is called whenever a session of the connection is found to have expired.
	OnSessionExpired()
}

// Credentials are presented by a client to authenticate.
type Credentials struct {
	Tenant string
	// Token is a bearer token. If it is empty, the connection's client certificate is used.
	Token string
	// User, if not nil, is presented in place of a token or certificate.
	User *auth.UserLogin
	// ClientName is an optional name under which operators see the client.
	ClientName string
	// IsRepeated means that the connection has presented these credentials before, so that they were already
	// verified against a current catalog.
	IsRepeated bool
}

// A Session is an authenticated client: its identity, its permissions and its tenant's quotas.
//
// One goroutine, which reads the client's requests, owns the Session. Other goroutines may read the
// exported fields and call the methods that are documented as safe for concurrent use.
type Session struct {
	// Tenant and Principal identify the client. They never change.
	Tenant, Principal string
	// ClientName is the client's own name or, failing that, its principal and host. It never changes.
	ClientName string
	// Account holds the quotas of Tenant. It never changes.
	Account *Account
	// Rates holds the rate quotas of Principal and Tenant. It never changes.
	Rates *Rates
	// Core is the core whose credit the session uses for the tenant's rate quotas. The owner may set
	// it before the session's first request.
	Core flow.Core

	service         *Service
	conn            Conn
	tenantHash      uint64                       // the tenant's key in the queue for slots
	identity        atomic.Pointer[auth.Session] // replaced by Renew
	encodedIdentity atomic.Pointer[[]byte]       // identity as it is sent with forwarded requests
	refs            atomic.Int32                 // see Retain
	lookupCache     lookupCache

	awaitsLargeBatches     bool         // the session publishes nothing during flow.Quota.LargeBatchDelay
	unchargedPublishes     flow.Volume  // fire-and-forget publishes not yet charged to the quota
	unchargedResponseBytes atomic.Int64 // response bytes not yet charged to the quota
}

// Authenticate verifies the credentials and returns a session, which the caller must Release. It may
// block while other credentials are being verified, and for a few seconds while the catalog
// is confirmed. It records invalid credentials in the audit trail. The error is an *Error.
func (s *Service) Authenticate(conn Conn, credentials Credentials) (*Session, error) {
	session := &Session{service: s, conn: conn}
	identity, err := session.verifyCredentials(credentials)
	if err != nil {
		return nil, err
	}
	session.Tenant = credentials.Tenant
	session.Principal = identity.Principal
	session.ClientName = clientName(conn, credentials.ClientName, identity.Principal)
	session.Rates = s.acquireRates(credentials.Tenant, identity.Principal)
	session.Account = session.Rates.account
	session.tenantHash = record.KeyHash([]byte(credentials.Tenant))
	session.encodedIdentity.Store(new(identity.EncodedIdentity()))
	session.identity.Store(identity)
	session.refs.Store(1)
	return session, nil
}

// ErrDifferentPrincipal is returned by Renew for valid credentials of another tenant or principal.
var ErrDifferentPrincipal = errors.New("the new token belongs to a different tenant or principal")

// Renew replaces the session's credentials and changes its PermissionEpoch. After an error the
// session keeps its old credentials. The error is an *Error or wraps ErrDifferentPrincipal.
func (s *Session) Renew(credentials Credentials) error {
	identity, err := s.verifyCredentials(credentials)
	if err != nil {
		return err
	}
	sessions := s.service.config.Sessions
	if credentials.Tenant != s.Tenant || identity.Principal != s.Principal {
		sessions.Close(identity)
		return fmt.Errorf("renew the session of %s as %s: %w", s.Principal, identity.Principal, ErrDifferentPrincipal)
	}
	s.encodedIdentity.Store(new(identity.EncodedIdentity()))
	sessions.Close(s.identity.Swap(identity))
	return nil
}

// Lifetime returns the time until the session's credentials expire, or false if they never do. It may
// block as Grants does.
func (s *Session) Lifetime() (time.Duration, bool) {
	end := s.identity.Load().EndsAt()
	return end.Sub(s.service.config.Now()), !end.IsZero()
}

// verifyCredentials returns the identity that the credentials prove. The caller must close it.
func (s *Session) verifyCredentials(credentials Credentials) (*auth.Session, error) {
	if n := len(credentials.Tenant); n > record.MaxNameBytes {
		return nil, errorf(KindInvalid, "tenant_id has %d bytes; the limit is %d", n, record.MaxNameBytes)
	}
	request := auth.Request{Tenant: credentials.Tenant, Token: credentials.Token, Audience: auth.AudienceBroker}
	request.RemoteAddr = s.conn.RemoteAddr().String()
	request.User = credentials.User
	if credentials.Token == "" && credentials.User == nil {
		request.Certificates = s.conn.Certificates()
	}
	config := &s.service.config
	needsCatalog := func() bool { return config.Sessions.Config().NeedsCatalog(request) }
	catalogErr := config.Catalog.Freshness.PrepareLogin(s.conn.Context(), needsCatalog, credentials.IsRepeated)
	if catalogErr == catalog.ErrCatchingUp {
		return nil, errorf(KindOverloaded, "%v", catalogErr)
	}
	ctx, cancel := untilClientLeaves(s.conn)
	defer cancel()
	identity, err := config.Sessions.Open(ctx, request, config.Now())
	switch {
	case errors.Is(err, auth.ErrBusy) && auth.ClaimedUserOf(err) != "":
		return nil, errorf(KindOverloaded, "%v", s.recordAuthFailure(credentials.Tenant, err))
	case errors.Is(err, auth.ErrBusy):
		return nil, errorf(KindOverloaded, "%v", err)
	case err != nil && catalogErr != nil:
		return nil, errorf(KindOverloaded, "%v; %v", s.recordAuthFailure(credentials.Tenant, err), catalogErr)
	case err != nil:
		return nil, s.recordAuthFailure(credentials.Tenant, err)
	case len(identity.Principal) > record.MaxPublisherBytes || !utf8.ValidString(identity.Principal):
		config.Sessions.Close(identity)
		return nil, errorf(KindInvalid, "the token's principal %q is not valid UTF-8 of at most %d bytes",
			TruncateName(identity.Principal), record.MaxPublisherBytes)
	}
	return identity, nil
}

// untilClientLeaves returns a context that also ends if the client closes conn while no goroutine reads it.
func untilClientLeaves(conn Conn) (context.Context, context.CancelFunc) {
	const pollInterval = 100 * time.Millisecond
	ctx, cancel := context.WithCancel(conn.Context())
	if detector, ok := conn.(netio.CloseDetector); ok {
		go func() {
			for pace.Sleep(ctx, pollInterval) {
				if detector.PeerHasClosed() {
					cancel()
				}
			}
		}()
	}
	return ctx, cancel
}

// recordAuthFailure audits and counts rejected credentials, and returns the error for the client.
func (s *Session) recordAuthFailure(tenant string, cause error) error {
	kind, action := KindUnauthenticated, auditUnauthenticated
	if errors.Is(cause, rbac.ErrForbidden) {
		kind, action = KindForbidden, auditForbidden
	}
	event := catalog.AuditEvent{Actor: s.auditActor(), Tenant: tenant, Action: action, Reason: cause.Error()}
	event.Principal = auth.PrincipalOf(cause)
	event.Object = auth.ClaimedUserOf(cause)
	if event.Principal == "" {
		event.PrincipalTenant = ""
	}
	s.service.catalog.Audit.RecordRateLimited(event)

	// An unauthenticated client must not choose the name that operators see, or blame a tenant.
	rejection := health.AuthRejection{Client: s.ClientName, Principal: event.Principal, Reason: event.Reason}
	if s.identity.Load() == nil {
		// The name omits the principal, because an identity provider can invent any number of them.
		rejection.Client = clientName(s.conn, "", "")
	}
	if event.Principal != "" {
		rejection.Tenant = tenant
	}
	s.service.RecordRejection(rejection)
	return &Error{Kind: kind, Message: cause.Error()}
}

// clientName returns a printable name for a client. It is the name that the client has chosen or,
// if that is empty, the client's principal and host.
func clientName(conn Conn, chosen, principal string) string {
	if chosen == "" {
		host, _, _ := net.SplitHostPort(conn.RemoteAddr().String())
		chosen = cmp.Or(principal, "a client") + " at " + host
	}
	return health.Sanitize(fmt.Sprintf("%.*s", maxClientNameRunes, chosen))
}

// EncodedIdentity returns the identity that accompanies requests that are forwarded to another
// broker. The caller must not modify it. It is safe for concurrent use.
func (s *Session) EncodedIdentity() []byte { return *s.encodedIdentity.Load() }

// Retain keeps the session open until a further call of Release, for example for a subscription
// that outlives its request. It is safe for concurrent use.
func (s *Session) Retain() { s.refs.Add(1) }

// Release drops a reference and closes the session with the last one. It is safe for concurrent use.
func (s *Session) Release() {
	if s.refs.Add(-1) == 0 {
		s.service.releaseRates(s.Rates)
		s.service.config.Sessions.Close(s.identity.Load())
	}
}

// The actions of audit events for rejected requests.
const (
	auditUnauthenticated = "unauthenticated"
	auditForbidden       = "forbidden"
)

// Audit adds an event to the audit trail and attributes it to the session's client. Repetitions of
// an event are merged.
func (s *Session) Audit(event catalog.AuditEvent) {
	event.Actor = s.auditActor()
	s.service.catalog.Audit.RecordRateLimited(event)
}

func (s *Session) auditActor() catalog.Actor {
	return catalog.Actor{
		Time: s.service.config.LocalNow().UTC(), Principal: s.Principal, PrincipalTenant: s.Tenant,
		RemoteAddr: s.conn.RemoteAddr().String(),
	}
}

// catalogContext returns a context that attributes catalog changes to the session's client.
func (s *Session) catalogContext() context.Context {
	return catalog.WithActor(s.conn.Context(), s.auditActor())
}
