package age

import (
	"crypto/x509"
	"errors"
	"fmt"
	"maps"
	"os"
	"slices"
	"testing"
	"time"

	"felix/broker"
	"felix/broker/api"
	"felix/broker/health"
	"felix/netio/memnet"
)

const (
	keyLifetime = 90 * day
	caLifetime  = (5*365 + 1) * day // five years from startDate
	rotationAge = caLifetime - 13*day
)

// A schedule holds the checks to run at each age of the cluster.
type schedule map[time.Duration][]func()

func (s schedule) add(age time.Duration, checks ...func()) { s[age] = append(s[age], checks...) }

func TestClusterServesForYearsWithoutARestart(t *testing.T) {
	memnet.Test(t, func(t *testing.T) {
		f := newFixture(t)
		f.formCluster()
		f.createTieredStream("events")
		w := newWorkload(f, "events")
		w.runRound()
		stops := schedule{}
		w.schedulePeriods(stops)
		w.scheduleCARotation(stops)
		stops.add(keyLifetime-15*day, func() { w.awaitProblem(health.KeyExpiring) })
		stops.add(keyLifetime-13*day, func() { w.awaitProblem(health.KeyExpiring, health.SeveritySoon) })
		// The cluster runs through the instants at which times exceed 31 or 32 bits.
		for _, overflow := range []time.Duration{
			1 << 31 * time.Millisecond, 1 << 32 * time.Millisecond, time.Unix(1<<31, 0).Sub(startDate),
		} {
			stops.add(overflow-10*time.Second, func() { memnet.Advance(10 * time.Second) }, w.runRound)
		}
		if os.Getenv("FELIX_TEST_LONG") == "1" {
			for age := 3 * day; age < caLifetime; age += 10 * day {
				stops.add(age)
			}
			stops.add(400*day, func() { memnet.Advance(65 * time.Minute) }, w.runRound)
		}
		for _, age := range slices.Sorted(maps.Keys(stops)) {
			w.leapTo(age)
			w.runRound()
			for _, check := range stops[age] {
				check()
			}
		}
		w.checkBackgroundWork()
		w.checkAcknowledged()
		t.Logf("%d days, %d leaps, %v of ordinary operation, %d records", w.age()/day, len(stops),
			memnet.Since(startDate.Add(rotationAge)), len(w.acknowledged))
	})
}

// checkBackgroundWork requires that the backup and the sweeper still work, and that no problem remains.
func (f *fixture) checkBackgroundWork() {
	// Old restore points expire only when a point exists that is newer by the retention period.
	for range 2 {
		f.request("POST /v1/bucket/backup", "{}")
		f.leapTo(f.age() + day + time.Hour)
	}
	f.eventually("the old restore points expire", func() bool {
		sweep, _ := f.request("GET /v1/bucket", "")["sweep"].(object)
		oldest, err := time.Parse(time.RFC3339, fmt.Sprint(sweep["oldest_point"]))
		return err == nil && f.now().Sub(oldest) < 30*day
	})
	// These problems describe the machine that runs the test.
	ofMachine := []health.Code{
		health.CPUStarved, health.DiskFilling, health.DiskFull, health.MemoryFull, health.NearLimit, health.UDPDrops,
	}
	for _, kind := range health.ProblemKinds {
		if !slices.Contains(ofMachine, kind.Code) {
			f.awaitProblem(kind.Code)
		}
	}
}

func (w *workload) schedulePeriods(stops schedule) {
	start := w.age()
	for _, p := range periods {
		isRunning := p.start(w, p.length)
		stops.add(start+p.length-p.margin, func() {
			if !isRunning() {
				w.fatalf("the %s has expired early", p.name)
			}
		})
		stops.add(start+p.length+p.margin, func() {
			w.eventually("the "+p.name+" expires", func() bool { return !isRunning() })
		})
	}
}

// scheduleCARotation acts as an operator who rotates the CA only after the urgent warning.
func (w *workload) scheduleCARotation(stops schedule) {
	last := w.brokers[len(w.brokers)-1]
	oldPEM := last.CertificatePEM()
	stops.add(caLifetime-181*day, func() {
		w.awaitProblem(health.CertExpiring)
		expires := w.timeMetric(last, "felix_certificate_expires_timestamp_seconds")
		if want := startDate.Add(caLifetime); expires.Sub(want).Abs() > time.Minute {
			w.t.Errorf("the metric shows an expiry at %v, but clients reject the certificate after %v", expires, want)
		}
	})
	stops.add(caLifetime-179*day, func() { w.awaitProblem(health.CertExpiring, health.SeveritySoon) })
	stops.add(rotationAge, func() {
		w.awaitProblem(health.CertExpiring, health.SeverityActNow)
		w.request("POST /v1/cluster/rotate-ca", "")
		w.eventually("the rotation ends", func() bool {
			return w.request("GET /v1/cluster/ca", "")["phase"] == api.CAPhaseDone
		})
		w.awaitProblem(health.CertExpiring)
		w.must(w.handshake(last, oldPEM))
	})
	stops.add(caLifetime+day, func() {
		for _, b := range w.brokers {
			w.must(w.handshake(b, last.CertificatePEM()))
		}
		err := w.handshake(last, oldPEM)
		if invalid, ok := errors.AsType[x509.CertificateInvalidError](err); !ok || invalid.Reason != x509.Expired {
			w.fatalf("the handshake with the expired CA returned %v", err)
		}
	})
}

// handshake verifies the certificate of b at the brokers' date.
func (f *fixture) handshake(b *broker.Broker, trustPEM []byte) error {
	conn, err := f.dialTLS(f.ctx, b.KafkaAddr().String(), trustPEM, f.now)
	if err == nil {
		conn.Close()
	}
	return err
}
