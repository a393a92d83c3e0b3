// Package upgrade describes the progress of an upgrade for operators. Package compat defines the rules, and
// packages catalog and placement enforce them.
//
// # Phases
//
//	finalized <-> rolling <-> ready -> finalizing -> finalized
//
// The phase is unknown instead of finalized while a broker is unreachable, because it may have a newer release.
//
// No phase is stored. Each is derived from the cluster version in the catalog and from the versions that the
// brokers announce in their heartbeats, so a rollback needs no command, and the status needs no quorum.
//
// The target is the newest version of any broker, and not the newest version that all brokers share. An attempt
// to finalize half of an upgrade therefore fails and names the remaining brokers, instead of doing nothing.
//
// The functions have no state, and do not block.
package upgrade
