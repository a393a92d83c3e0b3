package broker

import (
	"cmp"
	"context"
	"fmt"
	"path/filepath"
	"runtime"
	"sync/atomic"
	"time"

	"felix/broker/inner/admin"
	"felix/broker/inner/auth"
	"felix/broker/inner/auth/jwks"
	"felix/broker/inner/catalog"
	"felix/broker/inner/datadir"
	"felix/broker/rbac"
	"felix/replicate/placement"
)

const (
	// maintenanceInterval is how late the end of a session may be noticed.
	maintenanceInterval = time.Second
	// auditWriteTimeout is how long the audit stream may take before /ready tells of it.
	auditWriteTimeout = 5 * time.Second
	// authWarningInterval is how often the log says that a public broker asks for no token.
	authWarningInterval = 10 * time.Minute
)

// openSessions decides whose tokens are accepted, and makes the list of who is there. A data directory that has had an
// identity never again takes any token.
func (b *Broker) openSessions(state *catalog.State) error {
	c := &b.config
	b.retireSecrets()
	secured := state.Secured() || len(b.keyring.Secrets()) > 0
	switch {
	case secured && (c.Auth == AuthAny || c.InsecureOpen):
		return fmt.Errorf("any token would be accepted, and data is %q, which has identities: it takes no token "+
			"unchecked any more; leave auth and --insecure-open out, or give an empty directory for playing",
			b.dir.Path())
	case secured:
		if err := b.keyring.EnsureSecret(); err != nil {
			return err
		}
	default:
		b.authDisabled.Store(c.Auth == AuthAny || c.InsecureOpen || c.Auth == "" && !c.public)
	}
	b.providers = jwks.New(jwks.Config{
		Now: c.Now, OnKeysChanged: func() { b.sessions.Invalidate("") }, AllowLoopback: !c.public, AllowPrivate: c.OIDCAllowPrivate,
	})
	b.sessions = auth.NewSessions(auth.Config{
		AllowAll:          b.authDisabled.Load,
		LocalCheck:        b.member.checkCredential,
		Secrets:           b.keyring.Secrets,
		AdminKeyHash:      func() []byte { return *cmp.Or(b.credentials.adminKeyHash.Load(), new([]byte)) },
		ClientCAs:         b.credentials.clientCAs.Load,
		ProviderKeys:      b.providers.Keys,
		Algorithms:        c.algorithms,
		ExpiryGrace:       max(c.SessionMaxAge, 0),
		AcquireVerifySlot: newVerifyLimiter(runtime.GOMAXPROCS(0)),
	}, func(tenant string, look func(*rbac.Tenant)) { b.catalog.ViewAccess(tenant, look) })
	return nil
}

// newVerifyLimiter bounds how many tokens are verified at a time. After a bad one its place stays taken for 49 times as
// long as it took, so that forged ones have 2 % of the CPUs at most, however many come. With 1 % the slowest publishes
// would notice still less, and the connections that may wait for this at a time would wait for longer than they have to
// authenticate.
func newVerifyLimiter(places int) func() func(error) {
	const maxWaiting, maxPenalty = 1024, 500 * time.Millisecond
	taken := make(chan struct{}, places)
	var waiting atomic.Int32
	return func() func(error) {
		defer waiting.Add(-1)
		if waiting.Add(1) > maxWaiting {
			return nil
		}
		taken <- struct{}{}
		start := time.Now()
		return func(err error) {
			if err == nil {
				<-taken
				return
			}
			time.AfterFunc(min(49*time.Since(start), maxPenalty), func() { <-taken })
		}
	}
}

// onAccessChanged has sessions judged again when the catalog has changed who may do what in a tenant.
func (b *Broker) onAccessChanged(tenant string) {
	if layout := b.catalog.Layout(); layout != nil && tenant == "" {
		if err := b.keyring.AdoptSealed(b.member.identity.Secret, layout.Secrets); err != nil {
			b.log.Error("the new signing secret is not kept", "error", err)
		}
	}
	if b.catalog.Secured() {
		if err := b.keyring.EnsureSecret(); err != nil {
			b.log.Error("tokens cannot be given out; API keys work", "error", err)
		}
		if b.authDisabled.Swap(false) {
			tenant = "" // everybody who was let in unchecked
			b.log.Warn("there is an identity now: from here on every client needs a token")
			for _, warning := range b.authWarnings() {
				b.log.Warn(warning)
			}
		}
	}
	b.sessions.Invalidate(tenant)
	b.service.QuotaChanged(tenant)
}

// maintenanceLoop does what is due again and again: it ends sessions, and reads certificates and secrets.
func (b *Broker) maintenanceLoop() {
	ticker := time.NewTicker(maintenanceInterval)
	defer ticker.Stop()
	read, lastLogged := b.elapsed(), b.elapsed()
	for {
		select {
		case <-b.quit:
			return
		case <-ticker.C:
		}
		b.sessions.Sweep(b.config.Now())
		b.service.MeasureUsage()
		b.member.maintain()
		b.providers.Refresh(b.catalog.Issuers())
		if b.elapsed()-read >= credentialRefreshInterval {
			read = b.elapsed()
			b.refreshCredentials()
		}
		if b.elapsed()-lastLogged >= authWarningInterval {
			lastLogged = b.elapsed()
			for _, warning := range b.authWarnings() {
				b.log.Warn(warning)
			}
		}
	}
}

// auditLoop copies events to the audit stream each second, and once more when the broker closes. It has a goroutine of
// its own, since it waits for disks.
func (b *Broker) auditLoop() {
	ticker := time.NewTicker(maintenanceInterval)
	defer ticker.Stop()
	for last := false; !last; {
		select {
		case <-b.quit:
			last = true
			b.catalog.CountRepeated(b.config.Now().Add(time.Minute))
		case <-ticker.C:
			b.catalog.CountRepeated(b.config.Now())
		}
		ctx, cancel := context.WithTimeout(context.Background(), auditWriteTimeout)
		var problem *string
		if err := b.catalog.CopyAudit(ctx); err != nil {
			problem = new(fmt.Sprintf("the newest events are not in the audit trail yet, and wait for the disk: %v", err))
		}
		cancel()
		b.auditError.Store(problem)
	}
}

// refreshCredentials takes over what has changed in files, and retires signing secrets.
func (b *Broker) refreshCredentials() {
	b.retireSecrets()
	if b.reloads.mu.TryLock() { // else a reload reads them, and sessions must not wait for its files
		defer b.reloads.mu.Unlock()
		b.applyCredentials(readCredentials(&b.config.Config, b.config.Now()))
	}
}

// applyCredentials puts in force what could be read, and keeps err as the trouble with the rest.
func (b *Broker) applyCredentials(files credentialFiles, err error) {
	before := b.credentials.cert.Load()
	revokes := b.credentials.update(files)
	if cert := b.credentials.cert.Load(); string(cert.pem) != string(before.pem) {
		b.log.Info("a new certificate is used", "file", cert.file, "until", cert.pair.Leaf.NotAfter)
	}
	if revokes {
		b.log.Info("the signers of clients' certificates, or the administrator's key, have changed")
		b.sessions.Invalidate("")
	}
	var problem *string
	if err != nil {
		problem = new(err.Error())
	}
	if was := b.credentials.lastError.Swap(problem); problem != nil && (was == nil || *was != *problem) {
		b.log.Error("a file cannot be used; the one before still is", "error", err)
	}
}

func (b *Broker) retireSecrets() {
	if err := b.keyring.RetireExpired(b.config.Now()); err != nil {
		b.log.Error("a signing secret is retired, and still on disk", "error", err)
	}
}

// RequiresAuth reports whether clients have to say who they are.
func (b *Broker) RequiresAuth() bool { return !b.authDisabled.Load() }

// rotateSecret gives tokens another signing key.
func (b *Broker) rotateSecret(ctx context.Context, leaked bool) error {
	if len(b.keyring.Secrets()) == 0 {
		return fmt.Errorf("%w: there is no secret yet; it is made with the first identity", rbac.ErrConflict)
	}
	if !leaked && len(b.keyring.Secrets()) >= datadir.MaxSigningSecrets {
		return &catalog.LimitError{
			Resource: "signing secrets", Limit: datadir.MaxSigningSecrets,
			Hint: "wait until the older secrets expire, or rotate them as leaked, which drops them",
		}
	}
	if n := b.member.Node(); n != nil {
		_, err := n.Execute(ctx, false, func(*placement.View) (*placement.Step, error) {
			sealed := b.keyring.SealRotation(b.member.identity.Secret, b.config.Now(), leaked)
			return &placement.Step{Layout: placement.Layout{Secrets: sealed}, Reason: "tokens get a new signing secret"}, nil
		})
		return err
	}
	err := b.keyring.Rotate(b.config.Now(), leaked)
	b.sessions.Invalidate("")
	return err
}

// authWarnings says who can do what without a token, where other machines can connect, and which settings say so and
// do not count any more.
func (b *Broker) authWarnings() []string {
	switch open := b.authDisabled.Load(); {
	case open && b.config.public:
		return []string{
			fmt.Sprintf("this broker asks for no token (--insecure-open): whoever reaches %s may do everything", b.Addr()),
		}
	case !open && (b.config.Auth == AuthAny || b.config.InsecureOpen):
		return []string{"the next start will be refused, since there are identities: take out auth: any and --insecure-open"}
	}
	return nil
}

// AuthSummary says in a few words what clients have to show.
func (b *Broker) AuthSummary() string {
	switch {
	case b.authDisabled.Load():
		return "any token is accepted"
	case !b.catalog.Secured():
		return "needed; for the first administrator: felix key create NAME --role admin"
	}
	return "needed"
}

// adminSocket returns where the socket of the admin listener belongs, "" when there is none, and why not.
func (b *Broker) adminSocket() (path, problem string) {
	path = cmp.Or(b.config.AdminSocket, filepath.Join(b.dir.Path(), "admin.sock"))
	switch {
	case b.config.AdminSocket == "" && b.config.Admin == "" && b.authDisabled.Load():
		return "", "" // embedded in a program, which needs none
	case len(path) > admin.MaxSocketPathBytes:
		return "", fmt.Sprintf("there is no admin socket: %s has %d bytes, and the path of a socket can have %d; "+
			"set admin_socket to a shorter one", path, len(path), admin.MaxSocketPathBytes)
	}
	return path, ""
}
