package main

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"syscall"
	"time"

	"felix/broker/health"
	"felix/client"
	"felix/perf/harness/internal/scenario"
)

const (
	// cgroupLimitBytes is the memory of the broker's cgroup. The default budget is a quarter of it.
	cgroupLimitBytes = 512 * miB
	// fixedOverheadBytes is the resident memory that the broker may use beyond 1.25 times its
	// budget. It covers the executable, the Go runtime, the log's buffers and the index cache.
	fixedOverheadBytes = 112 * miB
	// maxLatency is the longest time that a request of a well-behaved client may take.
	maxLatency = time.Second
	// latencyTarget is the name of that speed target.
	latencyTarget = "latency"
	// goalTimeout is how much longer than -duration an attack may take to reach its goal.
	goalTimeout = time.Minute
	// problemTimeout is how long after the goal a problem may take to name the offender.
	problemTimeout = 3 * health.EvaluationInterval

	hostileTenant = "mallory"
	// combinedSlowdown multiplies the pauses of attacks that run together. Otherwise the attackers
	// themselves would use up the CPUs of a small machine.
	combinedSlowdown = 8
)

// A testCase is a set of attacks that run at the same time.
type testCase struct {
	attacks         []*attack
	separateTenants bool // each attack has a tenant of its own
}

// runOverEachTransport runs the case once for each transport that it can use.
func (c testCase) runOverEachTransport(r *scenario.Run) {
	// Only the outermost scope can skip the scenario, so check the permission here.
	r.NewMemoryCgroup(cgroupLimitBytes)
	hasRun := false
	for _, transport := range []client.Transport{client.TCP, client.QUIC} {
		attacks := c.attacksOver(transport)
		if len(attacks) > 0 && (*onlyTransport == client.Auto || *onlyTransport == transport) {
			hasRun = true
			r.RunInSubscope(func(r *scenario.Run) { c.run(r, attacks, transport) })
		}
	}
	if !hasRun {
		r.Skipf("the attack does not use the selected transport")
	}
}

// attacksOver returns the attacks of the run for a transport. An attack on the HTTP API is the same
// for both transports, so it runs alone only once.
func (c testCase) attacksOver(transport client.Transport) []*attack {
	return slices.DeleteFunc(slices.Clone(c.attacks), func(a *attack) bool {
		switch a.channel {
		case overTCP:
			return transport != client.TCP
		case overQUIC:
			return transport != client.QUIC
		case overHTTP:
			return len(c.attacks) == 1 && transport != client.TCP && *onlyTransport == client.Auto
		}
		return false
	})
}

// run starts a broker, runs the attacks beside the well-behaved clients, and adds a row to the table.
func (c testCase) run(r *scenario.Run, attacks []*attack, transport client.Transport) {
	over := transport.String()
	if len(attacks) == 1 && attacks[0].channel == overHTTP {
		over = "http"
	}
	b := startBroker(r)
	attackCtx, stopAttacks := context.WithCancel(r.Context())
	defer stopAttacks()
	victim := b.createTenant("alice")
	attackers := c.prepareAttackers(attackCtx, b, victim, attacks, transport)
	good := newWorkload(b, victim, attackers)

	good.start()
	start := time.Now()
	startAttackers(b, attackers)
	b.wait(*attackDuration)
	b.await(goalTimeout, func() bool {
		return !slices.ContainsFunc(attackers, func(a *attacker) bool { return !a.hasAttacked() })
	})
	var finding *health.Problem
	isProblemRequired := slices.ContainsFunc(attackers, (*attacker).requiresProblem)
	b.await(problemTimeout, func() bool {
		finding = b.findProblem(offenderName(attackers))
		return finding != nil || !isProblemRequired
	})
	good.stop() // Requests in flight must finish while the attack continues.
	isUp := b.isRunning()
	peakBytes := b.stopWatchingMemory()
	stopAttacks()
	elapsed := time.Since(start)

	var failedChecks []string
	fail := func(check, format string, args ...any) {
		failedChecks = append(failedChecks, check)
		r.Errorf("%s: %s", over, fmt.Sprintf(format, args...))
	}
	if !isUp {
		fail("crash", "%v", b.node.Node.Stop(syscall.SIGKILL))
	}
	if peakBytes > b.maxResidentBytes {
		fail("memory", "the peak resident memory was %d MiB, and the limit is %d MiB; heap profile: %s",
			peakBytes/miB, b.maxResidentBytes/miB, b.heapProfile)
	}
	if good.slowest.latency > maxLatency {
		isKnown := r.MissTarget(latencyTarget, "%s: the slowest request was %v, and the limit is %v",
			over, good.slowest, maxLatency)
		if !isKnown {
			failedChecks = append(failedChecks, latencyTarget)
		}
	}
	if good.errors > 0 {
		fail("errors", "well-behaved clients saw %d errors:\n%s", good.errors, good.describeErrors())
	}
	problem := "none"
	if finding != nil {
		problem = string(finding.Code)
		r.Logf("%s: doctor: %s: %s", over, finding.Code, finding.Description)
	} else if isProblemRequired {
		fail("doctor", "no problem names %q", offenderName(attackers))
	}
	for _, a := range attackers {
		a.workers.Wait()
		r.Logf("%s: %s: %s", over, a.attack.name, a.describe())
		if err := a.verify(); err != nil {
			fail("attack", "%s: %v", a.attack.name, err)
		}
		if a.attack.hasIdentityQuota {
			if err := a.checkRates(elapsed); err != nil {
				fail("quota", "%v", err)
			}
		}
	}
	work := fmt.Sprintf("%d attacks; see the log", len(attackers))
	if len(attackers) == 1 {
		work = attackers[0].counts.String()
	}
	r.AddRow(r.Name(), over, strings.Join(slices.Compact(failedChecks), ", "), fmt.Sprintf("%d MiB", peakBytes/miB),
		good.slowest.String(), fmt.Sprintf("%d of %d", good.errors, good.requests), problem, work)
}

// startAttackers starts the attacks. In a combined case, it waits for -duration before it starts
// the attacks that start late.
func startAttackers(b *testBroker, attackers []*attacker) {
	var late []*attacker
	for _, a := range attackers {
		if a.isCombined && a.attack.startsLate {
			late = append(late, a)
		} else {
			a.attack.start(a)
		}
	}
	if len(late) > 0 {
		b.wait(*attackDuration)
	}
	for _, a := range late {
		a.attack.start(a)
	}
}

// prepareAttackers creates the hostile tenants and the objects that the attacks need.
func (c testCase) prepareAttackers(
	ctx context.Context, b *testBroker, victim tenant, attacks []*attack, transport client.Transport,
) (attackers []*attacker) {
	network := newHostileNetwork(b)
	owner := b.createTenant(hostileTenant)
	for i, attack := range attacks {
		if c.separateTenants && i > 0 {
			owner = b.createTenant(fmt.Sprintf("%s-%d", hostileTenant, i))
		}
		if attack.hasIdentityQuota {
			owner = victim
		}
		a := newAttacker(ctx, attack, network, owner, transport)
		a.isCombined = len(attacks) > 1
		if attack.prepare != nil {
			attack.prepare(a)
		}
		attackers = append(attackers, a)
	}
	return attackers
}

// offenderName returns the text by which a problem identifies the attackers.
func offenderName(attackers []*attacker) string {
	if len(attackers) == 1 && attackers[0].attack.isAnonymous {
		return hostileAddressPrefix
	}
	return hostileTenant
}
