package swarm

import (
	"errors"
	"net/http"
	"os"
	"path/filepath"
	"time"

	"golang.org/x/sys/unix"

	"felix/broker/api"
	"felix/core/pace"
)

// This file has the features that need an object store. The store is a directory, which the brokers reach through a link.

var storeFeatures = []string{"continuous-backup", "tiered-streams"}

// These are names in the trial's directory.
const (
	storeDir  = "objects"
	storeLink = "bucket"
)

// storeOutageText identifies the documented error of a read that has waited for the store in vain.
const storeOutageText = "the object store has not delivered the tiered records"

func (t *trial) storeURL() string {
	if l := t.env.long; l != nil {
		return l.store.URL
	}
	return "file://" + filepath.Join(t.dir, storeLink)
}

// storeSettings returns settings that cause uploads, restore points and sweeps within a trial.
func (t *trial) storeSettings() settings {
	r := t.plan.random("object store")
	values := settings{
		"object_store": t.storeURL(), "object_store_sweep_interval": 2, "tier_upload: after": 1,
		"tier_upload: bytes": pick(r, "256KiB", "4MiB"), "tier_cache_bytes": pick(r, "4MiB", "32MiB"),
	}
	if t.has("continuous-backup") {
		values["backup_interval"] = 1
	}
	return values
}

func (t *trial) createStore() error {
	return errors.Join(os.Mkdir(filepath.Join(t.dir, storeDir), 0o700), t.linkStore(storeDir))
}

// linkStore atomically changes the target of the link.
func (t *trial) linkStore(target string) error {
	link := filepath.Join(t.dir, storeLink)
	return errors.Join(os.Symlink(target, link+".new"), os.Rename(link+".new", link))
}

// newTiering returns the settings of a tiered stream that keeps few local records.
func (t *trial) newTiering(stream string) *api.Tiering {
	localBytes := pick[uint64](t.plan.random("tiering of "+stream), 1, 1, 64<<10)
	return &api.Tiering{Enabled: new(true), LocalMaxSizeBytes: &localBytes, LocalMaxAgeSeconds: new(uint64(1))}
}

// tieringDelay is about the time after which the first records of the activity have left the disks.
const tieringDelay = 2 * time.Second

// disturbStore repeatedly makes all requests fail, or the reads of tiered records hang. In a long run, it delays
// the requests instead.
func disturbStore(a *app) {
	if !a.has(storeFeatures...) {
		return
	}
	a.repeat(tieringDelay, func() {
		duration := a.upTo(time.Second)
		objects, _ := filepath.Glob(filepath.Join(a.dir, storeDir, "data/*/tier/*/*/*")) // the pattern is valid
		switch {
		case a.env.long != nil:
			a.delayStore(duration)
		case len(objects) > 0 && a.chance(0.5):
			a.blockFiles(objects, duration)
		default:
			a.breakStore(duration)
		}
	})
}

// delayStore delays every request of a long run, unless an operation needs the store. The final backup of a broker has
// a deadline.
func (a *app) delayStore(duration time.Duration) {
	if !a.storeUsers.TryLock() {
		return
	}
	defer a.storeUsers.Unlock()
	a.env.long.store.DelayNanos.Store(int64(duration))
	pace.Sleep(a.activity, duration)
	a.env.long.store.DelayNanos.Store(0)
}

// breakStore makes every request fail with ELOOP, unless an operation needs the store.
func (a *app) breakStore(duration time.Duration) {
	if !a.storeUsers.TryLock() {
		return
	}
	defer a.storeUsers.Unlock()
	a.must("break the store", a.linkStore(storeLink))
	pace.Sleep(a.activity, duration)
	a.must("repair the store", a.linkStore(storeDir))
}

// blockFiles makes other processes hang in open(2), by holding leases; see fcntl(2). It omits the files that are in use.
func (a *app) blockFiles(paths []string, duration time.Duration) {
	for _, path := range paths {
		if file, err := os.Open(path); err == nil {
			defer file.Close()
			_, _ = unix.FcntlInt(file.Fd(), unix.F_SETLEASE, unix.F_WRLCK)
		}
	}
	pace.Sleep(a.activity, duration)
}

// withStore runs an operation that reports a failing store as an error, at a time when the store does not fail.
func (t *trial) withStore(operation func() error) error {
	t.storeUsers.RLock()
	defer t.storeUsers.RUnlock()
	return operation()
}

// restoreFromStore requests a restore point, and audits a broker that is restored from the store alone.
func restoreFromStore(a *app) {
	pipeline := a.awaitBackupTime()
	defer pipeline.stop()
	known := a.knownRecords()
	a.mustRequest(http.MethodPost, "/v1/bucket/backup", api.BucketBackupRequest{Base: a.chance(0.25)}, nil)
	a.madeProgress()
	restored := a.brokers.newRestored("restored-from-store")
	err := a.withStore(func() error {
		return a.runCLI("restore", a.storeURL(), restored.Config.DataDir, "--backup-key-file="+a.adminKeyFile())
	})
	if a.must("restore", err) {
		a.auditRestored(restored, false, known, pipeline)
	}
}
