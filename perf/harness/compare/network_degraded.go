package main

import (
	"cmp"
	"context"
	"flag"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"

	"felix/broker/api"
	"felix/broker/health"
	"felix/core/pace"
	"felix/perf/load"
)

var (
	victimFlag = flag.Uint("victim", 0, "network: `index` of the degraded broker; clients dial broker 0 first")
	together   = flag.Bool("together", false,
		"network/degraded: run the durable workloads of a fault on one cluster, where they share the rate")
	printBrokerLogs = flag.Bool("broker-logs", false, "network: print the logs of felix after each case")
)

const (
	clusterSize  = 3
	pacedWarmup  = 2 * time.Second
	healthyTime  = 4 * time.Second
	reactionTime = 2 * time.Second // the target for the p99 applies from this time after the start of a fault
	maxP99Ratio  = 2
	maxWait      = time.Second

	// A broker should lead again firstProbation after its recovery, and twice as late after a relapse. Noticing the
	// recovery and moving the lanes may take returnSlack.
	firstProbation = 10 * time.Second
	returnSlack    = 5 * time.Second

	statusInterval = 250 * time.Millisecond
)

func victim() int { return int(*victimFlag % clusterSize) }

// withFaultyCluster calls measure with a testbed that is prepared for f. The brokers are not running yet.
func (r run) withFaultyCluster(name string, f fault, measure func(*testbed)) {
	if r.duration <= reactionTime {
		r.Fatalf("-duration must exceed %v", reactionTime)
	}
	r.withTestbed(name, clusterSize, 1, func(t *testbed) {
		if f.needsDisks {
			t.mountDisks()
		}
		measure(t)
	})
}

// degradeFelix has the cases FAULT/WORKLOAD.
func degradeFelix(r run) {
	for _, f := range brokerFaults {
		var shared []pacedWorkload
		for _, w := range felixWorkloads {
			switch name := f.name + "/" + w.name; {
			case !r.selects(name):
			case *together && !w.isInMemory:
				shared = append(shared, w)
			default:
				r.measureFelixUnder(name, f, w)
			}
		}
		if len(shared) > 0 {
			r.measureFelixUnder(f.name, f, shared...)
		}
	}
}

func measureControls(r run) {
	w := publishWorkload
	w.hasTarget = false
	for _, f := range controlFaults {
		if r.selects(f.name) {
			r.measureFelixUnder(f.name, f, w)
		}
	}
}

func (r run) measureFelixUnder(name string, f fault, workloads ...pacedWorkload) {
	r.withFaultyCluster(name, f, func(t *testbed) {
		t.deployFelix()
		finish := t.startWorkloads(f, pacedWarmup, workloads...)
		terms := t.sumOfTerms()
		lanes := t.lanesOfVictim()
		stopDoctor := t.watchProblems()
		t.Sleep(healthyTime)
		period := t.applyFault(f)
		remaining := t.lanesOfVictim()
		problems := stopDoctor()
		finish(period)
		elections := t.sumOfTerms() - terms
		leaders := fmt.Sprintf("%d elections; broker %s led %d lanes before the fault and %d at its end",
			elections, load.NodeName(victim()), lanes, remaining)
		if f.isHealthy {
			t.ReportTarget(name+": leaders", leaders, "no election", elections == 0)
		} else {
			t.ReportTarget(name+": leaders", leaders, "one for each of its lanes and the catalog", elections <= lanes+1)
		}
		t.reportProblems(f, period, problems)
	})
}

// degradeKafka has the cases FAULT/kafka and FAULT/kafka-fsync.
func degradeKafka(r run) {
	r.requireKafka()
	r.degradeProduct("kafka", cmp.Or(*jvmWarmup, 20*time.Second), func(t *testbed, fsync bool) application {
		t.deployKafka()
		return producerOpener(fsync)(t)
	})
}

// degradeNATS has the cases FAULT/nats and FAULT/nats-fsync.
func degradeNATS(r run) {
	r.degradeProduct("nats", pacedWarmup, func(t *testbed, fsync bool) application {
		t.deployNATS(fsync)
		return openJetStream(t)
	})
}

func (r run) degradeProduct(product string, warmup time.Duration, start func(t *testbed, fsync bool) application) {
	for _, f := range brokerFaults {
		for _, variant := range []string{product, product + "-fsync"} {
			name := f.name + "/" + variant
			if !r.selects(name) {
				continue
			}
			open := func(t *testbed) application { return start(t, variant != product) }
			r.withFaultyCluster(name, f, func(t *testbed) {
				finish := t.startWorkloads(f, warmup, pacedWorkload{name: variant, open: open, recordsEach: 1})
				t.Sleep(healthyTime)
				finish(t.applyFault(f))
			})
		}
	}
}

// measureReturnOfLeadership applies each fault twice under load, and waits each time until the broker leads again.
func measureReturnOfLeadership(r run) {
	for _, f := range brokerFaults {
		if f.isHealthy || !r.selects(f.name) {
			continue
		}
		r.withFaultyCluster(f.name, f, func(t *testbed) {
			t.deployFelix()
			finish := t.startWorkloads(f, pacedWarmup, publishWorkload)
			t.Sleep(healthyTime)
			first := t.measureReturn(f, "first fault", firstProbation)
			t.measureReturn(f, "relapse", 2*firstProbation)
			finish(first)
		})
	}
}

func (t *testbed) measureReturn(f fault, occasion string, probation time.Duration) faultPeriod {
	lanes := t.lanesOfVictim()
	period := t.applyFault(f)
	hasMoved := t.lanesOfVictim() < lanes
	_, hasReturned := t.Poll(statusInterval, 3*probation, func() bool { return t.lanesOfVictim() >= lanes })
	elapsed := time.Since(period.end)
	measured := fmt.Sprintf("leads its %d lanes again after %s", lanes, formatWait(elapsed))
	if !hasMoved {
		measured = "kept its lanes during the fault"
	} else if !hasReturned {
		measured = "has not regained its lanes after " + formatWait(elapsed)
	}
	t.ReportTarget(f.name+": "+occasion, measured, fmt.Sprintf("%v ± %v", probation, returnSlack),
		hasMoved && hasReturned && (elapsed-probation).Abs() <= returnSlack)
	t.Sleep(time.Second) // The load must also cover the last transfer.
	return period
}

type faultPeriod struct{ start, end time.Time }

// applyFault blocks while the victim has the fault for -duration.
func (t *testbed) applyFault(f fault) (period faultPeriod) {
	period.start = time.Now()
	lift := f.inject(t, victim())
	t.Sleep(t.duration)
	period.end = time.Now()
	lift()
	return period
}

// startWorkloads starts the load and blocks for the warm-up. finish ends the load, reads the records back and reports.
func (t *testbed) startWorkloads(f fault, warmup time.Duration, workloads ...pacedWorkload) (finish func(faultPeriod)) {
	var applications []application
	var finishers []func() outcomes
	for _, w := range workloads {
		a := w.open(t)
		interval := time.Duration(len(workloads)*w.recordsEach) * time.Second / pacedRecordsPerSec
		applications = append(applications, a)
		finishers = append(finishers, t.startPaced(interval, a.do))
	}
	t.Sleep(warmup)
	return func(period faultPeriod) {
		var results []outcomes
		for _, finishLoad := range finishers {
			results = append(results, finishLoad())
		}
		for i, w := range workloads {
			t.reportWorkload(f.name+"/"+w.name, w, applications[i], results[i], period)
		}
	}
}

func (t *testbed) reportWorkload(name string, w pacedWorkload, a application, all outcomes, period faultPeriod) {
	ctx, cancel := context.WithTimeout(t.Context(), completionTimeout)
	defer cancel()
	stored := map[int]int{}
	a.readBack(ctx, func(id int) { stored[id]++ })
	lost, duplicated := all.audit(stored, w.recordsEach)
	if lost+duplicated > 0 && t.felix != nil && !w.isInMemory {
		t.Errorf("%s: %d operations were lost and %d duplicated", name, lost, duplicated)
	}

	// Operations that are in flight at the start of the fault count as affected.
	var healthy, affected outcomes
	for _, o := range all.startedBetween(period.start.Add(-healthyTime), time.Now()) {
		if o.start.Add(o.wait).Before(period.start) {
			healthy = append(healthy, o)
		} else {
			affected = append(affected, o)
		}
	}
	before := healthy.percentile(99)
	during := all.startedBetween(period.start.Add(reactionTime), period.end).percentile(99)
	longest := affected.percentile(100)
	failures, errorText := all.failures()
	measured := fmt.Sprintf("p99 %s; longest wait %s; %s; %d lost; %d duplicated",
		against(formatWait(during), formatWait(before), float64(during)/float64(before)), formatWait(longest),
		errorText, lost, duplicated)
	if w.hasTarget {
		t.ReportTarget(name, measured, fmt.Sprintf("%d×; %v; no error", maxP99Ratio, maxWait),
			during <= maxP99Ratio*before && longest <= maxWait && failures+lost+duplicated == 0)
	} else {
		t.Report(name, "%s", measured)
	}
	var timeline []string
	for from := period.start; period.end.Sub(from) >= time.Second; from = from.Add(time.Second) {
		if second := all.startedBetween(from, from.Add(time.Second)); len(second) > 0 {
			timeline = append(timeline, formatWait(second.percentile(100)))
		}
	}
	t.Logf("%s: longest wait in each second from %s: %s",
		name, period.start.Format("15:04:05.000"), strings.Join(timeline, ", "))
}

// witness returns the admin client of a broker that is not the victim.
func (t *testbed) witness() *api.Client { return t.cluster.Nodes[(victim()+1)%clusterSize].REST }

// sumOfTerms returns the sum of the Raft terms of all lanes, which each election and each transfer raises.
func (t *testbed) sumOfTerms() (sum int) {
	var lanes []api.LaneReport
	_, haveLeaders := t.Poll(statusInterval, completionTimeout, func() bool {
		lanes = must(t.witness().Cluster(t.Context())).Lanes
		return !slices.ContainsFunc(lanes, func(l api.LaneReport) bool { return l.Leader == "" || l.Term == 0 })
	})
	if !haveLeaders {
		t.Fatalf("%s: a lane has no leader: %+v", t.caseName, lanes)
	}
	for _, lane := range lanes {
		sum += int(lane.Term)
	}
	return sum
}

// lanesOfVictim counts the lanes that the victim leads, except for the catalog.
func (t *testbed) lanesOfVictim() (count int) {
	for _, lane := range must(t.witness().Cluster(t.Context())).Lanes {
		if lane.Leader == load.NodeName(victim()) && lane.Name != "catalog" {
			count++
		}
	}
	return count
}

// A sighting is the latest report of a problem, with the time at which the problem was first received.
type sighting struct {
	health.Problem
	first time.Time
}

// watchProblems polls the list of problems that felix doctor prints, until stop is called.
func (t *testbed) watchProblems() (stop func() []sighting) {
	var seen []sighting
	stopPolling := t.Go(func(ctx context.Context) {
		for pace.Sleep(ctx, statusInterval) {
			var status struct {
				Problems []health.Problem `json:"problems"`
			}
			_, err := t.witness().Do(ctx, http.MethodGet, "/v1/status", nil, &status)
			if err != nil && ctx.Err() == nil {
				status.Problems = []health.Problem{{Code: "no response", Description: err.Error()}}
			}
			for _, p := range status.Problems {
				i := slices.IndexFunc(seen, func(s sighting) bool { return s.Code == p.Code && s.Broker == p.Broker })
				if i < 0 {
					seen = append(seen, sighting{p, time.Now()})
				} else {
					seen[i].Problem = p
				}
			}
		}
	})
	return func() []sighting {
		stopPolling()
		return seen
	}
}

func (t *testbed) reportProblems(f fault, period faultPeriod, problems []sighting) {
	var texts, degraded []string
	for _, p := range problems {
		if p.Code == health.AuthDisabled {
			continue
		}
		delay := p.first.Sub(period.start)
		texts = append(texts, fmt.Sprintf("%s after %.1f s (%s)", p.Code, delay.Seconds(), p.Description))
		if p.Code == health.NodeDegraded {
			degraded = append(degraded, p.Broker)
		}
	}
	measured := cmp.Or(strings.Join(texts, "; "), "no problems")
	if f.isHealthy {
		t.ReportTarget(t.caseName+": doctor", measured, "no broker is degraded", len(degraded) == 0)
		return
	}
	name := load.NodeName(victim())
	t.ReportTarget(t.caseName+": doctor", measured, "only "+name+" is degraded", slices.Equal(degraded, []string{name}))
}
