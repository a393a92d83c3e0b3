// Package probe finds the brokers that are alive but much slower than their peers.
//
// Each broker sends probes to up to four other brokers. A response has a Report, so each probe measures the three
// stages of a replicated write: the network, the event loops and the disk. A Detector applies one rule to these delays,
// whatever has caused them, and the broker publishes the resulting suspicions in its heartbeats. Every broker then
// reaches the same Verdict without a write to the catalog, whose leader may be the slow broker.
//
// # Threading
//
// The package uses no network, disk or clock. A Detector is not safe for concurrent use. All its times come from the
// monotonic clock of its own broker.
//
// # The rule
//
// A Detector takes a sample of each stage of each target every 50 ms. A response that is still awaited counts with its
// age, so a stall is noticed while it lasts. A target becomes a suspect if, in one stage,
//
//  1. 8 of the last 40 samples, or 20 of the last 400, exceed 10 ms,
//  2. its mean delay exceeds four times the median of the other brokers' means, and
//  3. its late samples are four times as late as theirs, if they too have often been late in the last 10 s. Overloaded
//     brokers take turns at being the slowest, so the means of a short window differ widely.
//
// Packet loss causes rare and long delays, which can hit one target twice by chance. If the other targets have had similar
// network delays in the last 10 s, half of the samples must therefore be late. If they have such delays soon afterwards,
// a first suspicion ends early.
//
// A stall normally takes 0.4 s to detect. A broker is degraded while most of its observers, and at least two,
// suspect it.
//
// # Invariants
//
//  1. Brokers that are equally slow are not suspects. A disk that cannot be compared is suspect only if it is frozen.
//  2. One observer cannot cause a verdict, so a faulty observer or one faulty link moves nothing.
//  3. Distance is not a delay. A round trip counts only beyond 1.25 times the shortest of the last 10 to 20 minutes.
//  4. A broker's own work excuses a delay, because that work would slow any other leader as well; see allowances.
//     That includes the large entries with which a leader saturates a thin link; see Detector.SetSlowSenders.
//  5. A suspicion ends 10 s after the rule was last met. That time doubles with each relapse, up to 160 s, which limits
//     the transfers if a fault shows only while the broker leads.
//
// # Format
//
// A Report consists of four unsigned varints in the order of its fields, with durations in microseconds. A decoder
// ignores further bytes. A Suspicion is JSON. The files in testdata pin both.
//
// # Decisions
//
//   - The peers judge, because a broker without CPU time or without incoming packets cannot judge itself in time. Huang
//     et al. call this differential observability ("Gray Failure", HotOS 2017).
//   - Raft's responses cannot replace the probes. They do not measure the leader of the only active lane.
//   - The disk is measured by the writes that the replicas make anyway, so probes cause no I/O.
package probe
