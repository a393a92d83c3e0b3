// Package cut pins all lanes and the catalog at a consistent cut, for the continuous backup and for `felix backup`. A
// cut that contains a durable write also contains every durable write that was acknowledged or readable before that
// write began. A restore therefore finds a state that a simultaneous crash of all brokers could have left, and needs no
// special case for transactions, shard moves or compaction by key.
//
// # Algorithm
//
// Clients carry causality outside the cluster, so the markers of Chandy and Lamport cannot follow it, and no clocks are
// compared. Instead, all lanes briefly hold their writes at the same time (lane.Hold):
//
//	prepare  each leader checks its role; the round trip measures its distance
//	hold     each leader pins the commit groups that it has started, and starts no others
//	release  once all holds have begun, each leader resumes, and confirms its hold and its leadership
//
// Let T be a moment after the last hold has begun and before the first release is sent. A write in any pin began before
// T. A write that was visible before T is in the pin of its lane, because that lane started no later group, and no
// other leader existed. These two facts give the guarantee. If a hold has expired or a leader has changed, the caller
// tries again.
//
// In a cluster, the catalog is one of the lanes, and its pin gives the revision. A standalone broker reads the revision
// at T. Either way, the snapshot of that revision is built after the release (catalog.Recording).
//
// # The delay of writes
//
// A hold lasts for about one round trip, and does not wait for a disk or a quorum. A timer on the lane's own loop ends
// it after MaxHold, whatever happens to the other brokers. A broker that does not respond to prepare causes no hold at
// all. The messages of a cut use the consensus channel, so they do not wait behind the data of a rebuild, a move or a
// backup.
//
// Some broker has to hold for the longest round trip, because nothing else proves that the holds overlap. The holds are
// nested so that this is the distant broker itself: it begins first, and the others begin after its response. Only a
// broker whose round trip exceeds distantRoundTrip may hold for MaxDistantHold. A broker that is far from all others
// lets the nearest of them direct the cut. Beyond maxRoundTrip no cut is possible, and the error names the broker.
//
// After a hold, a broker rests for four times its duration, so repeated and concurrent cuts leave it most of its time.
//
// # Limits
//
// A broker keeps at most maxParts holds and pins, each for Lease after its last use.
package cut
