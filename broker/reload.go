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

	"golang.org/x/sys/unix"

	"felix/affinity"
	"felix/broker/api"
	"felix/broker/inner/flx"
	"felix/broker/inner/shard"
)

type (
	// Setting is one value of a configuration as text, with where it comes from.
	Setting = api.Setting
	// ReloadResult says what a reload has changed, and what waits for a restart.
	ReloadResult = api.ReloadResult
)

// A ConfigSource is where a Config was read from. With the zero value a reload reads only certificates and keys.
type ConfigSource struct {
	// Settings describe the Config. Equal values have equal texts. The broker fills in Reloadable and Pending.
	Settings []Setting
	// Notes say why an edit may have no effect.
	Notes []string
	// Read returns the configuration as it is now, with a Source that has the same settings in the same order.
	Read func(inForce []Setting) (Config, error)
	// Applied, unless it is nil, gets the configuration in force after each reload, for what belongs to the process.
	Applied func(Config)
}

// reloadableFields has the fields of Config that may change while a broker runs, by the keys of their settings. The others
// size something that exists, or were promised to clients that are connected.
var reloadableFields = func() map[string]string {
	fields := map[string]string{
		"log_level": "LogLevel", "pub_ingress_wait": "Limits.ShedUnacked", "tenant_publish_quotas": "Quotas.Tenants",
	}
	for _, l := range allLimits {
		if l.Reloadable {
			fields[l.Key] = l.Field
		}
	}
	return fields
}()

// Reloadable reports whether a reload puts a change of a setting in force.
func Reloadable(key string) bool { return reloadableFields[key] != "" }

// reloadState is what reloading changes in a Broker, whose config stays that of the start.
type reloadState struct {
	mu        sync.Mutex             // held for one reading of the configuration or of the credentials
	current   atomic.Pointer[Config] // checked, with its defaults
	unapplied atomic.Pointer[unappliedConfig]
}

// unappliedConfig is why the configuration was not the one in force after the last reload.
type unappliedConfig struct{ failures, pending []string }

// currentConfig returns the configuration with every reload applied. It is not to be changed.
func (b *Broker) currentConfig() *Config { return b.reloads.current.Load() }

// Reload reads the configuration, the certificates and the keys again, and puts in force what can change while the
// broker runs. If any of it cannot be used, nothing changes and the error names every problem, one on each line.
func (b *Broker) Reload() (ReloadResult, error) {
	b.reloads.mu.Lock()
	defer b.reloads.mu.Unlock()
	if lifecycle(b.state.Load()) == closed {
		return ReloadResult{}, ErrClosed
	}
	var u unappliedConfig
	plan, err := b.planReload()
	if err != nil {
		b.log.Error("the configuration is refused; nothing has changed", "error", err)
		u.failures = strings.Split("a reload has failed: "+err.Error(), "\n")
	} else {
		b.applyReload(&plan)
		b.log.Info("the configuration is reloaded", "changed", plan.Changed, "waiting", plan.PendingRestart, "notes", plan.Notes)
	}
	for _, c := range plan.PendingRestart {
		u.pending = append(u.pending, fmt.Sprintf("%s waits for a restart, from %s to %s", c.Key, c.From, c.To))
	}
	b.reloads.unapplied.Store(&u)
	return plan.ReloadResult, err
}

// CheckReload returns what Reload would, and changes nothing.
func (b *Broker) CheckReload() (ReloadResult, error) {
	b.reloads.mu.Lock()
	defer b.reloads.mu.Unlock()
	plan, err := b.planReload()
	return plan.ReloadResult, err
}

// Settings returns those of the Source as they are in force.
func (b *Broker) Settings() []Setting {
	settings := append([]Setting{}, b.currentConfig().Source.Settings...)
	for i := range settings {
		settings[i].Reloadable = Reloadable(settings[i].Key)
	}
	return settings
}

// A reloadPlan is a reload that has been read and checked, and cannot fail any more.
type reloadPlan struct {
	ReloadResult
	config Config
	files  credentialFiles
}

func (b *Broker) planReload() (_ reloadPlan, err error) {
	plan, now := reloadPlan{config: *b.currentConfig()}, b.config.Now()
	plan.PendingRestart = []api.SettingChange{}
	if read := plan.config.Source.Read; read != nil {
		wanted, err := read(b.Settings())
		if err == nil {
			err = b.checkStartable(&wanted, now)
		}
		if err != nil {
			return reloadPlan{}, err
		}
		plan.merge(&wanted)
	}
	checked, invalid := plan.config.check()
	_, tooLarge := resolveMemoryBudget(b.memoryBudget, checked.Limits.IngressBytes)
	plan.config = checked.Config
	plan.files, err = readCredentials(&plan.config, now)
	if err = errors.Join(invalid, tooLarge, err); err != nil {
		for _, change := range plan.PendingRestart {
			err = errors.Join(err, fmt.Errorf("%s stays %s until a restart, which takes all of this configuration",
				change.Key, change.From))
		}
		return reloadPlan{}, err
	}
	plan.Changed = append(b.credentials.changes(plan.files), plan.Changed...)
	return plan, nil
}

// checkStartable is Validate with a look at the machine and its files, so that a mistake in a setting that waits shows
// now, and not at the restart.
func (b *Broker) checkStartable(c *Config, now time.Time) error {
	_, tooLarge := resolveMemoryBudget(c.MemoryBudget, c.Limits.IngressBytes)
	_, unusable := readCredentials(c, now)
	problems := []error{
		c.Validate(), tooLarge, unusable, c.checkWritable("admin_socket", c.AdminSocket, b.config.AdminSocket),
		c.checkWritable("tls_cert_export", c.TLSCertExport, b.config.TLSCertExport),
	}
	allowed, err := affinity.Allowed()
	foreign := func(cpu int) bool { return !slices.Contains(allowed, cpu) && !slices.Contains(b.config.CoreCPUs, cpu) }
	if err == nil && slices.ContainsFunc(c.CoreCPUs, foreign) {
		problems = append(problems, fmt.Errorf("core_cpus is %v; choose among the CPUs of this process, %v",
			c.CoreCPUs, allowed))
	}
	if c.Cluster.MustJoin && c.Cluster.Join == "" && c.Cluster.Peers == "" && b.member.Node() == nil {
		problems = append(problems, errors.New("must_join is set, and this broker is of no cluster; take it out"))
	}
	return errors.Join(problems...)
}

// checkWritable refuses a new path for a file that the next start could not make. It does make the data directory.
func (c *Config) checkWritable(key, path, current string) error {
	if path == "" || path == current || filepath.Dir(path) == filepath.Clean(c.DataDir) {
		return nil
	}
	if err := unix.Access(filepath.Dir(path), unix.W_OK); err != nil {
		return fmt.Errorf("%s is %q, which cannot be made: %w; give a path in a directory that this user can write",
			key, path, err)
	}
	return nil
}

// merge takes the reloadable settings of wanted, and marks the others that differ as pending.
func (p *reloadPlan) merge(wanted *Config) {
	settings := slices.Clone(wanted.Source.Settings)
	for i, have := range p.config.Source.Settings {
		change := api.SettingChange{Key: have.Key, From: have.Value, To: settings[i].Value}
		switch path := reloadableFields[have.Key]; {
		case change.From == change.To:
		case path != "":
			p.config.field(path).Set(wanted.field(path))
			p.Changed = append(p.Changed, change)
		default:
			have.Pending = change.To
			settings[i], p.PendingRestart = have, append(p.PendingRestart, change)
		}
	}
	p.config.Source.Settings, p.Notes = settings, wanted.Source.Notes
}

// applyReload hands a plan to the parts. It waits for no core, so that it works on a broker that is in trouble.
func (b *Broker) applyReload(plan *reloadPlan) {
	c := &plan.config
	before := b.reloads.current.Swap(c)
	b.service.SetLimits(flx.ServiceLimits(b.currentLimits()))
	b.server.SetLimits(b.currentLimits())
	b.service.SetQuotas(c.Quotas)
	for _, host := range b.hosts {
		host.SetLimitsOffCore(c.Log.Retention, c.Groups)
	}
	if c.Log.Retention != before.Log.Retention {
		b.catalog.EachStream(func(s *shard.Stream) bool {
			s.ScheduleRetention()
			return true
		})
	}
	b.applyCredentials(plan.files, nil)
	if c.Source.Applied != nil {
		c.Source.Applied(*c)
	}
}

// currentLimits returns those in force, with the default that depends on the memory budget.
func (b *Broker) currentLimits() Limits {
	l := b.currentConfig().Limits
	l.IngressBytes = cmp.Or(l.IngressBytes, defaultIngressBytes(b.memoryBudget, l.ConnectionBytes))
	return l
}
