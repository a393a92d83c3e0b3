package broker

import (
	"cmp"
	"context"
	"fmt"
	"path/filepath"
	"runtime"
	"time"

	"felix/broker/internal/admin"
	"felix/broker/internal/catalog"
	"felix/broker/internal/catalog/datadir"
	"felix/broker/internal/service/auth"
	"felix/broker/internal/service/auth/jwks"
	"felix/broker/rbac"
	"felix/replicate/placement"
)

const (
	// maintenanceInterval is the period of maintenanceLoop and auditLoop. An expired session can
	// stay open for this long.
	maintenanceInterval = time.Second
	// auditWriteTimeout is how long a write to the audit stream may take before it is reported as a
	// problem.
	auditWriteTimeout = 5 * time.Second
	// authWarningInterval is how often the warnings of authWarnings are logged again.
	authWarningInterval = 10 * time.Minute
	// sessionBudgetDivisor gives the memory for verified credentials as a fraction of the budget.
	sessionBudgetDivisor = 8
)

// initAuthentication decides whether clients must authenticate, and creates the session registry.
// Authentication cannot be disabled for a data directory that has ever had an identity.
func (b *Broker) initAuthentication(state *catalog.State) error {
	c := &b.config
	b.retireExpiredSigningSecrets()
	secured := state.HasAccessControl() || len(b.keyring.Secrets()) > 0
	switch {
	case secured && (c.Auth == AuthAny || c.InsecureOpen):
		return fmt.Errorf("cannot disable authentication: data directory %q already has identities; "+
			"remove auth: any and --insecure-open, or use an empty data directory for experiments",
			b.dir.Path())
	case secured:
		if err := b.keyring.EnsureSecret(); err != nil {
			return err
		}
	default:
		b.authDisabled.Store(c.Auth == AuthAny || c.InsecureOpen || c.Auth == "" && !c.reachableRemotely)
	}
	b.oidcKeys = jwks.New(jwks.Config{
		Now:           c.Now,
		OnKeysChanged: func(tenant string) { b.sessions.Invalidate(tenant) },
		AllowLoopback: !c.reachableRemotely,
		AllowPrivate:  c.OIDCAllowPrivate,
	})
	b.sessions = auth.NewSessions(auth.Config{
		IsAuthDisabled:         b.authDisabled.Load,
		CheckCredentialLocally: b.membership.checkCredential,
		SigningSecrets:         b.keyring.Secrets,
		AdminKeyHash:           func() []byte { return *cmp.Or(b.credentials.adminKeyHash.Load(), new([]byte)) },
		ClientCAs:              b.credentials.clientCAs.Load,
		ProviderKeys:           b.oidcKeys.Keys,
		Algorithms:             c.oidcAlgorithms,
		ExpiryGrace:            max(c.SessionMaxAge, 0),
		MaxSessionBytes:        b.memoryBudget / sessionBudgetDivisor,
		Tenants:                b.tenants,
		AcquireVerifySlot:      auth.NewVerifyLimiter(runtime.GOMAXPROCS(0), b.uptime).Acquire,
	}, func(tenant string, view func(*rbac.Tenant)) { b.catalog.ViewAccess(tenant, view) })
	return nil
}

// onAccessChanged is called by the catalog after the permissions of a tenant have changed, or with
// an empty tenant after a broker-wide change. It updates the signing secrets, enables
// authentication once an identity exists, and makes the affected sessions check their permissions
// again.
func (b *Broker) onAccessChanged(tenant string) {
	if layout := b.catalog.Layout(); layout != nil && tenant == "" {
		if err := b.keyring.ImportEncryptedSecrets(b.membership.identity.Secret, layout.TokenSecrets); err != nil {
			b.log.Error("cannot store the new signing secret", "error", err)
		}
	}
	if b.catalog.HasAccessControl() {
		if err := b.keyring.EnsureSecret(); err != nil {
			b.log.Error("cannot issue tokens without a signing secret; API keys still work", "error", err)
		}
		if b.authDisabled.Swap(false) {
			tenant = "" // invalidate every session that was admitted without authentication
			b.log.Warn("the first identity was created; every client now needs a token")
			for _, warning := range b.authWarnings() {
				b.log.Warn(warning)
			}
		}
	}
	b.sessions.Invalidate(tenant)
	b.service.ReloadQuota(tenant)
}

// maintenanceLoop runs the broker's periodic tasks until Close: it expires sessions, measures quota
// usage, maintains the cluster membership, and refreshes keys and certificates.
func (b *Broker) maintenanceLoop() {
	ticker := time.NewTicker(maintenanceInterval)
	defer ticker.Stop()
	lastRefresh, lastLogged := b.uptime(), b.uptime()
	for {
		select {
		case <-b.quit:
			return
		case <-ticker.C:
		}
		b.sessions.SweepExpired(b.clusterNow())
		b.service.MeasureUsage()
		b.membership.runMaintenance()
		b.oidcKeys.Refresh(b.catalog.Issuers())
		if b.uptime()-lastRefresh >= credentialRefreshInterval {
			lastRefresh = b.uptime()
			b.refreshCredentials()
		}
		if b.uptime()-lastLogged >= authWarningInterval {
			lastLogged = b.uptime()
			for _, warning := range b.authWarnings() {
				b.log.Warn(warning)
			}
		}
	}
}

// auditLoop writes pending events to the audit stream every second, and once more at Close. It has
// its own goroutine because it waits for the disk.
func (b *Broker) auditLoop() {
	ticker := time.NewTicker(maintenanceInterval)
	defer ticker.Stop()
	for last := false; !last; {
		select {
		case <-b.quit:
			last = true
			b.catalog.SummarizeSuppressedEvents(b.config.Now().Add(time.Minute))
		case <-ticker.C:
			b.catalog.SummarizeSuppressedEvents(b.config.Now())
		}
		ctx, cancel := context.WithTimeout(context.Background(), auditWriteTimeout)
		var problem *string
		if err := b.catalog.FlushAudit(ctx); err != nil {
			problem = new(fmt.Sprintf("recent audit events have not been written to the audit stream yet: %v", err))
		}
		cancel()
		b.auditError.Store(problem)
	}
}

// refreshCredentials retires expired signing secrets, and rereads the certificate and key files.
func (b *Broker) refreshCredentials() {
	b.retireExpiredSigningSecrets()
	// If the lock is held, a reload is reading the same files. Waiting would delay session expiry.
	if b.reloads.mu.TryLock() {
		defer b.reloads.mu.Unlock()
		b.applyCredentials(readCredentials(&b.config.Config, b.config.Now()))
	}
}

// applyCredentials starts to use the files that were read successfully. err describes the files
// that could not be read; it is logged once and reported as a problem.
func (b *Broker) applyCredentials(files credentialFiles, err error) {
	before := b.credentials.cert.Load()
	revokes := b.credentials.update(files)
	if cert := b.credentials.cert.Load(); string(cert.trustPEM) != string(before.trustPEM) {
		b.log.Info("using a new TLS certificate", "file", cert.file, "until", cert.keyPair.Leaf.NotAfter)
	}
	if revokes {
		b.log.Info("the client CAs or the admin key have changed")
		b.sessions.Invalidate("")
	}
	var problem *string
	if err != nil {
		problem = new(err.Error())
	}
	previous := b.credentials.lastRefreshError.Swap(problem)
	if problem != nil && (previous == nil || *previous != *problem) {
		b.log.Error("cannot load a certificate or key file; the previous version is still in use", "error", err)
	}
}

func (b *Broker) retireExpiredSigningSecrets() {
	if err := b.keyring.RetireExpired(b.clusterNow()); err != nil {
		b.log.Error("cannot remove a retired signing secret from disk", "error", err)
	}
}

// RequiresAuth reports whether clients must authenticate.
func (b *Broker) RequiresAuth() bool { return !b.authDisabled.Load() }

// rotateSigningSecret creates a new secret for signing tokens. If leaked is true, tokens signed
// with the older secrets become invalid immediately.
func (b *Broker) rotateSigningSecret(ctx context.Context, leaked bool) error {
	if len(b.keyring.Secrets()) == 0 {
		return fmt.Errorf("%w: no signing secret exists yet; it is created with the first identity", rbac.ErrConflict)
	}
	if !leaked && len(b.keyring.Secrets()) >= datadir.MaxSigningSecrets {
		return &catalog.LimitError{
			Resource: "signing secrets", Limit: datadir.MaxSigningSecrets,
			Hint: "wait until the older secrets expire, or rotate them as leaked, which drops them",
		}
	}
	if n := b.membership.Node(); n != nil {
		_, err := n.ExecuteCommand(ctx, false, func(*placement.View) (*placement.Step, error) {
			sealed := b.keyring.EncryptRotatedSecrets(b.membership.identity.Secret, b.clusterNow(), leaked)
			layout := placement.Layout{TokenSecrets: sealed}
			return &placement.Step{Layout: layout, Reason: "rotate the token signing secret"}, nil
		})
		return err
	}
	err := b.keyring.Rotate(b.config.Now(), leaked)
	b.sessions.Invalidate("")
	return err
}

// authWarnings returns a warning if other machines can connect without authentication, or if the
// configuration disables authentication although identities now exist.
func (b *Broker) authWarnings() []string {
	disabled := b.authDisabled.Load()
	switch {
	case disabled && b.config.reachableRemotely:
		return []string{fmt.Sprintf("authentication is disabled (--insecure-open): anyone who can reach %s "+
			"has full access", b.Addr())}
	case !disabled && (b.config.Auth == AuthAny || b.config.InsecureOpen):
		return []string{"the next start will fail, because identities now exist; " +
			"remove auth: any and --insecure-open"}
	}
	return nil
}

// authSummary returns a short, human-readable statement of whether clients need a token.
func (b *Broker) authSummary() string {
	switch {
	case b.authDisabled.Load():
		return "any token is accepted"
	case !b.catalog.HasAccessControl():
		return "needed; for the first administrator: felix key create NAME --role admin"
	}
	return "needed"
}

// adminSocketPath returns the path of the admin API's Unix socket, or "" if the broker has no socket.
// If the socket is disabled because its path is too long, problem holds a warning for the operator.
func (b *Broker) adminSocketPath() (path, problem string) {
	path = cmp.Or(b.config.AdminSocket, filepath.Join(b.dir.Path(), "admin.sock"))
	switch {
	case b.config.AdminSocket == "" && b.config.Admin == "" && b.authDisabled.Load():
		return "", "" // an embedded broker without authentication needs no socket
	case b.network.InMemory():
		return "", "" // a Unix socket would stop the clock of a synctest bubble
	case len(path) > admin.MaxSocketPathBytes:
		return "", fmt.Sprintf("admin socket disabled: path %s has %d bytes, and the limit is %d; "+
			"set admin_socket to a shorter path", path, len(path), admin.MaxSocketPathBytes)
	}
	return path, ""
}
