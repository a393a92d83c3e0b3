package broker

import (
	"cmp"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"felix/affinity"
	"felix/affinity/platform"
	"felix/broker/api"
	"felix/broker/internal/base/model"
	"felix/broker/internal/queue"
	"felix/broker/internal/service"
	"felix/broker/internal/shard"
)

type (
	// A Setting is a configuration value in text form, together with its origin.
	Setting = api.Setting
	// A ReloadResult lists the settings that a reload has changed and those that need a restart.
	ReloadResult = api.ReloadResult
)

// A ConfigSource tells Broker.Reload how to read the configuration again. With the zero value, a
// reload reads only certificates and keys.
type ConfigSource struct {
	// Settings describes the Config in text form. A reload detects changes by comparing these
	// texts, so equal values must have equal texts. The broker fills in Reloadable and Pending.
	Settings []Setting
	// Notes holds warnings that explain why an edited setting may have no effect. They are copied
	// to the ReloadResult.
	Notes []string
	// Read returns the latest configuration, whose Source must list at least the same settings. It
	// receives the settings that are currently in effect. A further setting counts as changed from its Default.
	Read func(current []Setting) (Config, error)
	// Applied, if not nil, is called with the effective configuration after each reload, so that
	// the caller can apply process-wide settings such as the log level.
	Applied func(Config)
}

// reloadableFields maps the key of each reloadable setting to the path of its Config field. All
// other settings need a restart, because they determine the size of existing structures or have
// been announced to connected clients.
var reloadableFields = func() map[string]string {
	fields := map[string]string{
		"log_level": "LogLevel", "pub_ingress_wait": "Limits.ShedUnacked",
		"balancer": "DisableBalancer", "tenant_quota": "Quotas",
	}
	for _, l := range allLimits {
		if l.Reloadable {
			fields[l.Key] = l.Field
		}
	}
	return fields
}()

// isReloadable reports whether Broker.Reload can change the named setting without a restart.
func isReloadable(key string) bool { return reloadableFields[key] != "" }

// A reloader rereads the configuration and the credential files of a broker, and holds the results.
type reloader struct {
	*environment
	broker *Broker

	mu               sync.Mutex             // held while the configuration or the credential files are read
	current          atomic.Pointer[Config] // validated, with defaults filled in
	unappliedChanges atomic.Pointer[unappliedConfig]
	defaultRetention defaultRetention
}

func newReloader(b *Broker) *reloader {
	r := &reloader{environment: b.environment, broker: b}
	r.defaultRetention.broker, r.defaultRetention.reloads = b, make(chan chan struct{})
	r.current.Store(new(b.config.Config))
	r.unappliedChanges.Store(new(unappliedConfig))
	return r
}

// unappliedConfig describes the changes that the last reload did not apply: its errors, and the
// settings that need a restart.
type unappliedConfig struct{ reloadErrors, pendingRestart []string }

// currentConfig returns the configuration with all reloads applied. The caller must not modify it.
func (r *reloader) currentConfig() *Config { return r.current.Load() }

// Reload rereads the configuration (see ConfigSource), the certificates and the keys, and applies
// all changes that do not need a restart. If anything is invalid, nothing changes and the error
// lists every problem on its own line. A lower default retention that would delete records waits for an operator's
// confirmation, and the result has a note about it.
func (b *Broker) Reload() (ReloadResult, error) { return b.reloader.reload() }

func (r *reloader) reload() (ReloadResult, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.broker.lifecycle.state() == stateClosed {
		return ReloadResult{}, ErrClosed
	}
	var u unappliedConfig
	plan, err := r.plan()
	if err != nil {
		r.log.Error("configuration rejected; nothing has changed", "error", err)
		u.reloadErrors = strings.Split("a reload has failed: "+err.Error(), "\n")
	} else {
		changesRetention := plan.config.Log.Retention != r.currentConfig().Log.Retention
		r.apply(&plan)
		notice := r.defaultRetention.notice
		if changesRetention {
			notice = r.defaultRetention.afterReload
		}
		if text := notice(); text != "" {
			plan.Notes = append(slices.Clone(plan.Notes), text)
		}
		r.log.Info("the configuration is reloaded", "changed", plan.Changed,
			"pending_restart", plan.PendingRestart, "notes", plan.Notes)
	}
	for _, c := range plan.PendingRestart {
		u.pendingRestart = append(u.pendingRestart,
			fmt.Sprintf("%s needs a restart to change from %s to %s", c.Key, c.From, c.To))
	}
	r.unappliedChanges.Store(&u)
	return plan.ReloadResult, err
}

// CheckReload is a dry run of Reload: it returns the same result but changes nothing.
func (b *Broker) CheckReload() (ReloadResult, error) { return b.reloader.check() }

func (r *reloader) check() (ReloadResult, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	plan, err := r.plan()
	return plan.ReloadResult, err
}

// Settings returns the settings of Config.Source with the values that are currently in effect.
func (b *Broker) Settings() []Setting {
	settings := append([]Setting{}, b.reloader.currentConfig().Source.Settings...)
	for i := range settings {
		settings[i].Reloadable = isReloadable(settings[i].Key)
	}
	return settings
}

// A reloadPlan is a validated reload. Applying it cannot fail.
type reloadPlan struct {
	ReloadResult
	config          Config
	credentialFiles credentialFiles
}

// plan reads and validates the configuration and the credentials. The caller holds r.mu.
func (r *reloader) plan() (_ reloadPlan, err error) {
	plan, now := reloadPlan{config: *r.currentConfig()}, r.config.Now()
	plan.PendingRestart = []api.SettingChange{}
	if read := plan.config.Source.Read; read != nil {
		wanted, err := read(r.broker.Settings())
		if err == nil {
			err = r.checkStartable(&wanted, now)
		}
		if err != nil {
			return reloadPlan{}, err
		}
		plan.mergeSettings(&wanted)
	}
	checked, invalid := plan.config.check()
	_, tooLarge := resolveMemoryBudget(r.memoryBudget, checked.Limits.IngressBytes, checked.Log.CleanerMemoryBytes)
	plan.config = checked.Config
	plan.credentialFiles, err = readCredentials(&plan.config, now)
	err = errors.Join(invalid, tooLarge, err)
	if err != nil {
		for _, change := range plan.PendingRestart {
			err = errors.Join(err, fmt.Errorf("%s stays %s until a restart; restart to apply the whole configuration",
				change.Key, change.From))
		}
		return reloadPlan{}, err
	}
	plan.Changed = append(r.broker.credentials.listChanges(plan.credentialFiles), plan.Changed...)
	return plan, nil
}

// checkStartable validates c and also checks it against this machine's memory, files and CPUs. A
// mistake in a setting that needs a restart is thus reported by the reload and not by the next
// start.
func (r *reloader) checkStartable(c *Config, now time.Time) error {
	_, tooLarge := resolveMemoryBudget(c.MemoryBudget, c.Limits.IngressBytes, c.Log.CleanerMemoryBytes)
	_, unusable := readCredentials(c, now)
	problems := []error{
		c.Validate(), tooLarge, unusable, c.checkWritable("admin_socket", c.AdminSocket, r.config.AdminSocket),
		c.checkWritable("tls_cert_export", c.TLSCertExport, r.config.TLSCertExport),
	}
	allowed, err := affinity.AllowedCPUs()
	unavailable := func(cpu int) bool {
		return !slices.Contains(allowed, cpu) && !slices.Contains(r.config.CoreCPUs, cpu)
	}
	if err == nil && slices.ContainsFunc(c.CoreCPUs, unavailable) {
		problems = append(problems, fmt.Errorf("core_cpus is %v; choose among the CPUs of this process, %v",
			c.CoreCPUs, allowed))
	}
	if c.Cluster.MustJoin && c.Cluster.Join == "" && c.Cluster.Peers == "" && r.broker.membership.Node() == nil {
		problems = append(problems, errors.New("must_join is set, but this broker does not belong to a cluster; remove it"))
	}
	return errors.Join(problems...)
}

// checkWritable returns an error if the setting named key has changed from currentPath to a path
// that the next start could not create. A path directly in the data directory is always accepted,
// because the start creates that directory.
func (c *Config) checkWritable(key, path, currentPath string) error {
	if path == "" || path == currentPath || filepath.Dir(path) == filepath.Clean(c.DataDir) {
		return nil
	}
	if err := platform.CheckWritable(filepath.Dir(path)); err != nil {
		return fmt.Errorf("%s is %q, which cannot be created: %w; give a path in a directory that this user can write",
			key, path, err)
	}
	return nil
}

// mergeSettings compares the plan's configuration with newConfig. It copies the changed settings
// that are reloadable into the plan, and marks the other changed settings as pending a restart.
func (p *reloadPlan) mergeSettings(newConfig *Config) {
	settings := slices.Clone(newConfig.Source.Settings)
	current := p.config.Source.Settings
	for i, wanted := range settings {
		have := Setting{Key: wanted.Key, Value: wanted.Default, Origin: "default", Default: wanted.Default,
			Help: wanted.Help}
		if j := slices.IndexFunc(current, func(s Setting) bool { return s.Key == wanted.Key }); j >= 0 {
			have = current[j]
		}
		change := api.SettingChange{Key: have.Key, From: have.Value, To: wanted.Value}
		switch path := reloadableFields[have.Key]; {
		case change.From == change.To:
		case path != "":
			p.config.fieldByPath(path).Set(newConfig.fieldByPath(path))
			p.Changed = append(p.Changed, change)
		default:
			have.PendingValue = change.To
			settings[i] = have
			p.PendingRestart = append(p.PendingRestart, change)
		}
	}
	p.config.Source.Settings = settings
	p.Notes = newConfig.Source.Notes
}

// apply passes the new configuration to the components. It does not wait for any core, so it
// also works on an overloaded or stalled broker.
func (r *reloader) apply(plan *reloadPlan) {
	c := &plan.config
	before := r.current.Swap(c)
	r.broker.service.SetLimits(r.currentLimits())
	r.broker.listeners.clients.SetLimits(r.broker.service.ListenerLimits())
	r.broker.service.SetQuotas(c.Quotas)
	for _, host := range r.broker.cores.hosts {
		host.SetLimitsOffCore(model.Retention(c.Log.Retention), c.Groups.HandoverWindow)
		queue.SetLimitsOffCore(host, queue.Limits(c.Groups))
	}
	if c.Log.Retention != before.Log.Retention {
		r.broker.catalog.Streams.Each(func(s *shard.Stream) bool {
			s.ScheduleRetention()
			return true
		})
	}
	r.broker.auth.applyCredentials(plan.credentialFiles, nil)
	if c.Source.Applied != nil {
		c.Source.Applied(*c)
	}
}

// currentLimits returns the limits that are in effect, including the default of IngressBytes, which
// depends on the memory budget.
func (r *reloader) currentLimits() service.Limits {
	l := service.Limits(r.currentConfig().Limits)
	l.IngressBytes = cmp.Or(l.IngressBytes, defaultIngressBytes(r.memoryBudget, l.ConnectionBytes))
	return l
}

// refreshCredentials retires expired signing secrets, and rereads the certificate and key files.
func (r *reloader) refreshCredentials() {
	r.broker.auth.retireExpiredSigningSecrets()
	// If the lock is held, a reload is reading the same files. Waiting would delay session expiry.
	if r.mu.TryLock() {
		defer r.mu.Unlock()
		r.broker.auth.applyCredentials(readCredentials(&r.config.Config, r.config.Now()))
	}
}
