package broker

import (
	"cmp"
	"context"
	"fmt"
	"runtime"
	"sync/atomic"
	"time"

	"felix/broker/internal/catalog"
	"felix/broker/internal/catalog/datadir"
	"felix/broker/internal/membership"
	"felix/broker/internal/service/auth"
	"felix/broker/internal/service/auth/jwks"
	"felix/broker/rbac"
	"felix/netio/localpeer"
	"felix/replicate/placement"
)

const (
	// maintenanceInterval is the period of maintenanceLoop and of the auditWriter. An expired
	// session can stay open for this long.
	maintenanceInterval = membership.MaintenanceInterval
	// authWarningInterval is how often the warnings of authenticator.warnings are logged again.
	authWarningInterval = 10 * time.Minute
	// sessionBudgetDivisor gives the memory for verified credentials as a fraction of the budget.
	sessionBudgetDivisor = 8
)

// An authenticator holds the signing secrets, the keys of identity providers and the sessions of a broker.
type authenticator struct {
	*environment
	broker *Broker

	keyring    *datadir.Keyring
	isDisabled atomic.Bool     // any token is accepted until the first identity is created
	localGuard localpeer.Guard // see admitsOnlyOwner
	sessions   *auth.Sessions
	oidcKeys   *jwks.Cache

	clientExpiries auth.CertificateExpiries
}

// openKeyring loads the signing secrets. It must be called before open.
func (a *authenticator) openKeyring() (err error) {
	a.keyring, err = a.dir.OpenKeyring(auth.TokenLifetime, max(a.config.SessionMaxAge, 0)+time.Minute)
	return err
}

// open decides whether clients must authenticate, and creates the session registry.
// Authentication cannot be disabled for a data directory that has ever had an identity.
func (a *authenticator) open(state *catalog.State) error {
	c := &a.config
	a.retireExpiredSigningSecrets()
	secured := state.HasAccessControl() || len(a.keyring.Secrets()) > 0
	switch {
	case secured && (c.Auth == AuthAny || c.InsecureOpen):
		return fmt.Errorf("cannot disable authentication: data directory %q already has identities; "+
			"remove auth: any and --insecure-open, or use an empty data directory for experiments",
			a.dir.Path())
	case secured:
		if err := a.keyring.EnsureSecret(); err != nil {
			return err
		}
	default:
		a.isDisabled.Store(c.Auth == AuthAny || c.InsecureOpen || c.Auth == "" && !c.reachableRemotely)
	}
	if !a.isDisabled.Load() {
		a.localGuard.Retire()
	}
	a.oidcKeys = jwks.New(jwks.Config{
		Now:           c.Now,
		OnKeysChanged: func(tenant string) { a.sessions.Invalidate(tenant) },
		AllowLoopback: !c.reachableRemotely,
		AllowPrivate:  c.OIDCAllowPrivate,
	})
	a.sessions = auth.NewSessions(auth.Config{
		IsAuthDisabled:         a.isDisabled.Load,
		CheckAnonymous:         a.checkAnonymous,
		CheckCredentialLocally: a.broker.membership.CheckCredential,
		SigningSecrets:         a.keyring.Secrets,
		DecoySecret:            a.keyring.DecoySecret,
		AdminKeyHash:           func() []byte { return *cmp.Or(a.broker.credentials.adminKeyHash.Load(), new([]byte)) },
		ClientCAs:              a.broker.credentials.clientCAs.Load,
		OnCertificateVerified:  a.clientExpiries.Record,
		ProviderKeys:           a.oidcKeys.Keys,
		Algorithms:             c.oidcAlgorithms,
		ExpiryGrace:            max(c.SessionMaxAge, 0),
		MaxSessionBytes:        a.memoryBudget / sessionBudgetDivisor,
		Tenants:                a.tenants,
		AcquireVerifySlot:      auth.NewVerifyLimiter(runtime.GOMAXPROCS(0), a.uptime).Acquire,
		Elapsed:                a.uptime,
	}, func(tenant string, view func(*rbac.Tenant)) { view(a.broker.catalog.Access.Tenant(tenant)) })
	return nil
}

// close stops the fetches from identity providers. It may be called without open.
func (a *authenticator) close() {
	if a.oidcKeys != nil {
		a.oidcKeys.Close()
	}
}

// onAccessChanged is called by the catalog after the permissions of a tenant have changed, or with
// an empty tenant after a broker-wide change. It updates the signing secrets, enables
// authentication once an identity exists, and makes the affected sessions check their permissions
// again.
func (a *authenticator) onAccessChanged(tenant string) {
	if layout := a.broker.catalog.Layout(); layout != nil && tenant == "" {
		clusterSecret := a.broker.membership.ClusterSecret()
		if err := a.keyring.ImportEncryptedSecrets(clusterSecret, layout.TokenSecrets); err != nil {
			a.log.Error("cannot store the new signing secret", "error", err)
		}
	}
	if a.broker.catalog.Access.IsConfigured() {
		if err := a.keyring.EnsureSecret(); err != nil {
			a.log.Error("cannot issue tokens without a signing secret; API keys still work", "error", err)
		}
		if a.isDisabled.Swap(false) {
			a.localGuard.Retire()
			tenant = "" // invalidate every session that was admitted without authentication
			a.log.Warn("the first identity was created; every client now needs a token")
			a.logWarnings()
		}
	}
	a.sessions.Invalidate(tenant)
	a.broker.service.ReloadQuota(tenant)
}

// applyCredentials starts to use the files that were read successfully. err describes the files
// that could not be read; it is logged once and reported as a problem.
func (a *authenticator) applyCredentials(files credentialFiles, err error) {
	before := a.broker.credentials.cert.Load()
	revokes := a.broker.credentials.update(files)
	if cert := a.broker.credentials.cert.Load(); string(cert.trustPEM) != string(before.trustPEM) {
		a.log.Info("using a new TLS certificate", "file", cert.file, "until", cert.keyPair.Leaf.NotAfter)
	}
	if revokes {
		a.log.Info("the client CAs or the admin key have changed")
		a.sessions.Invalidate("")
	}
	var problem *string
	if err != nil {
		problem = new(err.Error())
	}
	previous := a.broker.credentials.lastRefreshError.Swap(problem)
	if problem != nil && (previous == nil || *previous != *problem) {
		a.log.Error("cannot load a certificate or key file; the previous version is still in use", "error", err)
	}
}

func (a *authenticator) retireExpiredSigningSecrets() {
	if err := a.keyring.RetireExpired(a.clusterNow()); err != nil {
		a.log.Error("cannot remove a retired signing secret from disk", "error", err)
	}
}

// rotateSigningSecret creates a new secret for signing tokens. If leaked is true, tokens signed
// with the older secrets become invalid immediately.
func (a *authenticator) rotateSigningSecret(ctx context.Context, leaked bool) error {
	if len(a.keyring.Secrets()) == 0 {
		return fmt.Errorf("%w: no signing secret exists yet; it is created with the first identity", rbac.ErrConflict)
	}
	if !leaked && len(a.keyring.Secrets()) >= datadir.MaxSigningSecrets {
		return &catalog.LimitError{
			Resource: "signing secrets", Limit: datadir.MaxSigningSecrets,
			Hint: "wait until the older secrets expire, or rotate them as leaked, which drops them",
		}
	}
	if n := a.broker.membership.Node(); n != nil {
		_, err := n.ExecuteCommand(ctx, false, func(*placement.View) (*placement.Step, error) {
			sealed := a.keyring.EncryptRotatedSecrets(a.broker.membership.ClusterSecret(), a.clusterNow(), leaked)
			layout := placement.Layout{TokenSecrets: sealed}
			return &placement.Step{Layout: layout, Reason: "rotate the token signing secret"}, nil
		})
		return err
	}
	err := a.keyring.Rotate(a.config.Now(), leaked)
	a.sessions.Invalidate("")
	return err
}

// warnings returns a warning if other machines can connect without authentication, or if the
// configuration disables authentication although identities now exist.
func (a *authenticator) warnings() []string {
	disabled := a.isDisabled.Load()
	switch {
	case disabled && a.config.reachableRemotely:
		return []string{fmt.Sprintf("authentication is disabled (--insecure-open): anyone who can reach %s "+
			"has full access", a.broker.Addr())}
	case !disabled && (a.config.Auth == AuthAny || a.config.InsecureOpen):
		return []string{"the next start will fail, because identities now exist; " +
			"remove auth: any and --insecure-open"}
	}
	return nil
}

func (a *authenticator) logWarnings() {
	for _, warning := range a.warnings() {
		a.log.Warn(warning)
	}
}

// summary returns a short, human-readable statement of whether clients need a token.
func (a *authenticator) summary() string {
	switch {
	case a.isDisabled.Load() && a.admitsOnlyOwner():
		return "none needed for this user and root; other accounts are rejected"
	case a.isDisabled.Load():
		return "from every account, any token is accepted"
	case !a.broker.catalog.Access.IsConfigured():
		return "needed; for the first administrator: felix key create NAME --role admin,operator"
	}
	return "needed"
}

// RequiresAuth reports whether all clients must authenticate, including those of the broker's own user.
func (b *Broker) RequiresAuth() bool { return !b.auth.isDisabled.Load() }
