package kafka

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"os"
	"slices"
	"strings"
	"sync/atomic"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/internal/base/quota"
	"felix/broker/internal/kafka/codes"
	"felix/broker/internal/kafka/connection"
	"felix/broker/internal/service"
	"felix/broker/internal/service/auth"
	"felix/broker/rbac"
	"felix/netio"
	"felix/wal/record"
)

const (
	mechanismPlain       = "PLAIN"
	mechanismOAuthBearer = "OAUTHBEARER"
)

// SASLMechanisms lists the mechanisms that the listener can offer. It must not be modified.
var SASLMechanisms = []string{mechanismOAuthBearer, mechanismPlain, rbac.SCRAMSHA256, rbac.SCRAMSHA512}

// An authenticator serves the SASL APIs, and opens and renews the session of a client.
type authenticator struct {
	socket       *connection.Socket
	client       *connection.Client
	request      *connection.Request
	service      *service.Service
	config       *Config
	authFailures *atomic.Uint64

	sasl        *saslState // nil unless an exchange is in progress
	closeReason error      // if not nil, the connection closes after the current response
}

// saslState is the state of a connection between SaslHandshake and the client's credentials.
type saslState struct {
	mechanism string
	// expectsRawToken is set after version 0 of SaslHandshake. The credentials then arrive without a header.
	expectsRawToken bool
	// scram and scramLogin are set between the two messages of SCRAM.
	scram      *auth.SCRAMExchange
	scramLogin login
}

// A login is the namespace and the credentials that a client has presented.
type login struct {
	tenant, namespace string
	token             string // empty selects the client's certificate, unless user is set
	user              *auth.UserLogin
	endsSCRAM         bool // the catalog was confirmed at the start of the exchange
}

// errAuthenticationFailed closes a connection after the response that reports the cause.
var errAuthenticationFailed = errors.New("authentication failed")

// isExchanging reports whether the client has sent SaslHandshake, and has yet to complete its authentication.
func (a *authenticator) isExchanging() bool { return a.sasl != nil }

// expectsRawToken reports whether the next message is for authenticateWithRawToken instead of being a request.
func (a *authenticator) expectsRawToken() bool { return a.isExchanging() && a.sasl.expectsRawToken }

func (a *authenticator) saslHandshake(
	_ context.Context, req *kmsg.SASLHandshakeRequest,
) (*kmsg.SASLHandshakeResponse, error) {
	response := kmsg.NewPtrSASLHandshakeResponse()
	mechanisms := a.config.SASLMechanisms
	if len(mechanisms) == 0 {
		mechanisms = SASLMechanisms
	}
	response.SupportedMechanisms = mechanisms
	switch {
	case a.isExchanging():
		response.ErrorCode = codes.IllegalSASLState
		a.closeReason = connection.Malformedf("the client sent a second SaslHandshake instead of its credentials")
	case !slices.Contains(mechanisms, req.Mechanism):
		response.ErrorCode = codes.UnsupportedSASLMechanism
		a.closeReason = a.rejectLogin(fmt.Errorf("the SASL mechanism %.32q is not enabled; use one of %s",
			req.Mechanism, strings.Join(mechanisms, ", ")))
	default:
		a.sasl = &saslState{mechanism: req.Mechanism, expectsRawToken: req.Version == 0}
	}
	return response, nil
}

// saslAuthenticate opens the connection's session, or renews it (KIP-368).
func (a *authenticator) saslAuthenticate(
	_ context.Context, req *kmsg.SASLAuthenticateRequest,
) (*kmsg.SASLAuthenticateResponse, error) {
	response := kmsg.NewPtrSASLAuthenticateResponse()
	if !a.isExchanging() {
		response.ErrorCode = codes.IllegalSASLState
		response.ErrorMessage = new("SaslAuthenticate must follow SaslHandshake")
		a.closeReason = connection.Malformedf("%s", *response.ErrorMessage)
		return response, nil
	}
	challenge, err := a.authenticateWithSASL(req.SASLAuthBytes)
	if errors.Is(err, errTemporary) {
		// Clients give up after a failed authentication, but they retry after a closed connection.
		return nil, a.rejectLogin(err)
	}
	if err != nil {
		response.ErrorCode = codes.SASLAuthenticationFailed
		response.ErrorMessage = codes.Message(err)
		a.closeReason = a.rejectLogin(err)
		return response, nil
	}
	response.SASLAuthBytes = []byte(challenge)
	if a.isExchanging() {
		return response, nil // the exchange continues
	}
	if lifetime, expires := a.client.Session.Lifetime(); expires {
		// A Node.js timer fires at once if its delay exceeds 31 bits, and the client then authenticates in a loop.
		response.SessionLifetimeMillis = min(max(lifetime.Milliseconds(), 1), math.MaxInt32)
	}
	return response, nil
}

// authenticateWithRawToken reads the credentials that follow version 0 of SaslHandshake. That version can
// report a failure only by closing the connection.
func (a *authenticator) authenticateWithRawToken() (err error) {
	r := a.request
	r.Remaining, err = r.ReadSize()
	if err != nil {
		return err
	}
	if limit := service.MaxPreauthBytes; r.Remaining > limit {
		return connection.Malformedf("the SASL credentials have %d bytes; the limit is %d", r.Remaining, limit)
	}
	message, err := r.ReadWithoutBudget()
	if err != nil {
		return err
	}
	challenge, err := a.authenticateWithSASL(message)
	if err != nil {
		return a.rejectLogin(err)
	}
	return r.WriteUnreserved(append(binary.BigEndian.AppendUint32(nil, uint32(len(challenge))), challenge...))
}

// authenticateWithSASL processes a message of the client and returns the response. It clears a.sasl unless the
// exchange needs a further message.
func (a *authenticator) authenticateWithSASL(message []byte) (response string, err error) {
	state := a.sasl
	a.sasl = nil
	var presented login
	switch {
	case state.mechanism == mechanismPlain:
		presented, err = a.parsePlain(string(message))
	case state.mechanism == mechanismOAuthBearer:
		presented, err = a.parseOAuthBearer(string(message))
	case state.scram == nil:
		return a.beginSCRAM(state, string(message))
	default:
		presented = state.scramLogin
		presented.endsSCRAM = true
		presented.user, response = state.scram.Finish(string(message))
	}
	if err == nil {
		err = a.authenticate(presented)
	}
	return response, err
}

// beginSCRAM returns the challenge for the client's first message.
func (a *authenticator) beginSCRAM(state *saslState, message string) (challenge string, err error) {
	// The first user may have been created during this broker's absence.
	if err := a.config.Catalog.Freshness.AwaitReturn(a.socket.Ctx); err != nil {
		return "", fmt.Errorf("%w; %w", err, errTemporary)
	}
	if a.config.IsAuthDisabled() {
		// Accepting any password is impossible, because the client verifies that the broker knows its credential.
		return "", errors.New("authentication is off, so there are no users; " +
			"use PLAIN or no SASL, or create a user (felix user set)")
	}
	resolve := func(name string) (tenant, user string) {
		state.scramLogin = a.userLogin(name)
		return state.scramLogin.tenant, state.scramLogin.user.Name
	}
	state.scram, err = a.service.BeginSCRAM(a.socket.Ctx, state.mechanism, message, resolve)
	if err != nil {
		return "", markTemporary(err)
	}
	a.sasl = state
	return state.scram.Challenge, nil
}

// userLogin returns the login for the name "user" in the default namespace, or for "tenant/namespace/user".
func (a *authenticator) userLogin(name string) login {
	presented := a.defaultLogin()
	if parts := strings.SplitN(name, "/", 3); len(parts) == 3 {
		presented.tenant, presented.namespace, name = parts[0], parts[1], parts[2]
	}
	presented.user = &auth.UserLogin{Name: name}
	return presented
}

// parsePlain parses a message of RFC 4616. With the user name "tenant/namespace", the password is a token. Any other
// name is that of a user.
func (a *authenticator) parsePlain(message string) (login, error) {
	fields := strings.SplitN(message, "\x00", 4)
	if len(fields) != 3 {
		return login{}, errors.New("the PLAIN message does not have three fields")
	}
	actAs, user, password := fields[0], fields[1], fields[2]
	if actAs != "" && actAs != user {
		return login{}, errors.New("the authorization ID must be empty or equal to the user name")
	}
	if strings.Count(user, "/") == 1 {
		tenant, namespace, _ := strings.Cut(user, "/")
		return login{tenant: tenant, namespace: namespace, token: password}, nil
	}
	if rbac.TenantOf(password) != "" {
		// The error omits the name, because it could be a token in the wrong field.
		return login{}, fmt.Errorf("the password is an API key or a token, so the user name must have the form "+
			"tenant/namespace, such as %s/%s", a.config.DefaultTenant, a.config.DefaultNamespace)
	}
	presented := a.userLogin(user)
	presented.user.Password = password
	return presented, nil
}

// parseOAuthBearer parses the initial client response of RFC 7628. The extensions "tenant" and "namespace"
// (KIP-342) replace the broker's defaults.
func (a *authenticator) parseOAuthBearer(message string) (login, error) {
	presented := a.defaultLogin()
	for pair := range strings.SplitSeq(message, "\x01") {
		switch key, value, _ := strings.Cut(pair, "="); key {
		case "auth":
			if scheme, token, _ := strings.Cut(value, " "); strings.EqualFold(scheme, "Bearer") {
				presented.token = token
			}
		case "tenant":
			presented.tenant = value
		case "namespace":
			presented.namespace = value
		}
	}
	if presented.token == "" {
		return login{}, errors.New("the OAUTHBEARER message has no bearer token")
	}
	return presented, nil
}

func (a *authenticator) defaultLogin() login {
	return login{tenant: a.config.DefaultTenant, namespace: a.config.DefaultNamespace}
}

// authenticateWithoutSASL opens a session for a client that has skipped SASL. That succeeds with a client
// certificate, and on a broker whose authentication is disabled.
func (a *authenticator) authenticateWithoutSASL() error {
	err := a.authenticate(a.defaultLogin())
	if errors.Is(err, errTemporary) {
		return a.rejectLogin(err)
	}
	if err != nil {
		return a.rejectLogin(fmt.Errorf("the client does not use SASL: %w", err))
	}
	return nil
}

// authenticateIfIdle waits for the next request of a client that has not authenticated. If none arrives within
// half of Limits.AuthTimeout and the client needs no SASL, it opens the session. Clients keep connections on which
// they have only negotiated versions, and the timeout for authentication would otherwise close these connections.
func (a *authenticator) authenticateIfIdle() error {
	wait := a.service.Limits().AuthTimeout / 2
	needsSASL := len(a.socket.Transport.Certificates()) == 0 && !a.config.IsAuthDisabled()
	if wait <= 0 || needsSASL || a.socket.Input.BytesRead.Load() == 0 {
		return nil
	}
	err := a.socket.AwaitInput(wait)
	if errors.Is(err, os.ErrDeadlineExceeded) {
		return a.authenticateWithoutSASL()
	}
	return err
}

// errTemporary is wrapped by the errors of logins that may succeed later.
var errTemporary = errors.New("the client will retry")

// authenticate opens the connection's session or, if it has one, replaces its credentials.
// Its errors are logged, so they omit the presented namespace and an invalid tenant. An API key contains a slash,
// and its secret would end up there if a client sent it as the user name.
func (a *authenticator) authenticate(presented login) error {
	err := cmp.Or(record.CheckName("tenant", presented.tenant), record.CheckName("namespace", presented.namespace))
	if err != nil {
		return fmt.Errorf("the tenant or the namespace is not a valid name; use 1 to %d letters, digits, dashes, "+
			"underscores or dots for each, and begin with a letter or digit", record.MaxNameBytes)
	}
	if strings.HasPrefix(strings.TrimSpace(presented.token), rbac.PasswordPrefix) {
		// Otherwise OAUTHBEARER would accept plain passwords while PLAIN is switched off.
		return errors.New("the token carries a password; send the password with SCRAM or PLAIN")
	}
	// The clones keep the session from retaining the whole message.
	credentials := service.Credentials{
		Tenant: strings.Clone(presented.tenant), Token: presented.token, User: presented.user, ClientName: a.client.ID,
		IsRepeated: presented.endsSCRAM,
	}
	switch {
	case a.client.Session == nil:
		err = a.openSession(credentials, strings.Clone(presented.namespace))
	case presented.namespace != a.client.Namespace:
		err = errors.New("the connection belongs to another namespace; open a new connection")
	default:
		err = a.client.Session.Renew(credentials)
	}
	return markTemporary(err)
}

// markTemporary adds errTemporary to an error of package service if the login may succeed later.
func markTemporary(err error) error {
	if rejected, ok := errors.AsType[*service.Error](err); ok && rejected.Kind == service.KindOverloaded {
		return fmt.Errorf("%w; %w", err, errTemporary)
	}
	return err
}

// openSession verifies the credentials, and charges the connection to their tenant.
func (a *authenticator) openSession(credentials service.Credentials, namespace string) error {
	session, err := a.service.Authenticate(sessionConn{a.socket.Transport, a.socket}, credentials)
	if err != nil {
		return err
	}
	tenant := session.Account.Usage.Memory
	if !a.service.Tenants().MemoryLimit.AllowsFixedCost(tenant, connBytes) {
		session.Account.Usage.RecordHit(quota.Memory)
		err = fmt.Errorf("the connections of tenant %s hold its whole share of this broker's memory; "+
			"close some of them or raise memory_budget", session.Tenant)
	} else {
		// Each connection counts as one client, because the protocol has no way to group connections.
		identity := netio.Identity{
			Tenant: session.Tenant, Principal: session.Principal, ClientName: session.ClientName,
			Quota: session.Account,
		}
		_, err = a.socket.Transport.Authenticate(identity, rand.Text)
	}
	if err != nil {
		session.Release()
		return fmt.Errorf("%w; %w", err, errTemporary)
	}
	a.client.SetSession(session, namespace)
	return nil
}

// rejectLogin logs a rejected login, and returns the error that closes the connection. The login counts as a failed
// authentication unless a limit of the broker has caused the rejection.
func (a *authenticator) rejectLogin(cause error) error {
	if errors.Is(cause, errTemporary) {
		a.socket.Warn(netio.LogRejected, "%v", cause)
		return cause
	}
	a.authFailures.Add(1)
	a.socket.Warn(netio.LogAuthFailed, "%v", cause)
	return errAuthenticationFailed
}

// sessionConn implements service.Conn for a connection.
type sessionConn struct {
	netio.Transport
	socket *connection.Socket
}

// OnSessionExpired ends the connection, so that the client reconnects with new credentials.
func (c sessionConn) OnSessionExpired() { c.socket.Drain() }

// PeerHasClosed implements netio.CloseDetector.
func (c sessionConn) PeerHasClosed() bool { return c.socket.ClientHasClosed() }
