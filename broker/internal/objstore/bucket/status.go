package bucket

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"felix/broker/internal/objstore"
)

// ErrNotOwner is wrapped by the errors that keep a broker from writing to the store.
var ErrNotOwner = errors.New("this broker may not write to the object store")

// ErrUnconfirmed is the kind of ErrNotOwner that ends without an operator, as soon as the store responds.
var ErrUnconfirmed = fmt.Errorf("%w at the moment", ErrNotOwner)

// A State is a broker's relation to the prefix. A broker writes only in StateOwner, but reads in any state with a store.
type State string

// The states appear in the REST API.
const (
	StateDisabled      State = "disabled"       // the broker has no store, and needs none
	StateUnconfigured  State = "unconfigured"   // the cluster has a store, but this broker has no URL
	StateUnclaimed     State = "unclaimed"      // the prefix is free, and the cluster has not claimed it yet
	StateConfirming    State = "confirming"     // the store has not responded yet
	StateOwner         State = "owner"          // the store has recently confirmed the cluster's claim
	StateUnreachable   State = "unreachable"    // the confirmation has expired or has never succeeded
	StateRestored      State = "restored"       // the cluster was restored, and has not taken over
	StateForeign       State = "foreign"        // another cluster claimed the prefix first
	StateSuperseded    State = "superseded"     // another cluster has taken over
	StateMissing       State = "missing"        // the bucket or the cluster's claim does not exist
	StateWrongLocation State = "wrong_location" // the broker's URL is not the cluster's
)

// Status describes one broker's view of the bucket.
type Status struct {
	State        State
	Reason       string // the cause of the state and its remedy; empty for StateOwner and StateDisabled
	Location     string
	Timeline     Timeline   // of this cluster
	RestoredFrom Timeline   // see Record
	Inherited    []Timeline // the earlier timelines that have not been released
	Store        objstore.Stats
}

// StatusWithoutStore returns the status of a broker that has no URL, and whose catalog has r.
func StatusWithoutStore(r Record) Status {
	if !r.hasUsedStore() {
		return Status{State: StateDisabled}
	}
	return Status{
		State: StateUnconfigured, Location: r.Location, Timeline: r.Timeline, RestoredFrom: r.RestoredFrom,
		Reason: fmt.Sprintf("the cluster uses %s, but this broker has no object_store; set it on every broker, "+
			"or set it to %s to give up the continuous backup and the tiered records", r.Location, Off),
	}
}

// EndedTimelines returns the inherited timelines that may have data which the cluster has lost. Those are the timelines
// after the one from which an operator has restored the cluster.
func (s Status) EndedTimelines() (ended []string) {
	if s.State != StateOwner && s.State != StateUnreachable {
		return nil
	}
	for _, t := range s.Inherited {
		if t.Compare(s.RestoredFrom) > 0 {
			ended = append(ended, t.String())
		}
	}
	return ended
}

func (s Status) err() error {
	switch s.State {
	case StateOwner:
		return nil
	case StateConfirming, StateUnreachable:
		return fmt.Errorf("%w: %s", ErrUnconfirmed, s.Reason)
	}
	return fmt.Errorf("%w: %s", ErrNotOwner, s.Reason)
}

// An observation is a broker's latest knowledge of the claims.
type observation struct {
	listing *listing // the last successful listing, which an outage does not invalidate; nil if there is none
	err     error    // of the last attempt to list or claim
}

// A listing is the store's response to a request for the claims.
type listing struct {
	record         Record        // in the catalog before the request
	sentAt         time.Duration // on Config.Elapsed
	sequence       uint64        // orders concurrent requests
	claims         []Timeline
	bucketIsAbsent bool
}

// isValidFor reports whether l was requested late enough to contain the claim of r.
func (l *listing) isValidFor(r Record) bool {
	return l != nil && l.record.Timeline == r.Timeline && l.record.Pending == r.Pending
}

// evaluate returns the state of a broker, and Status.Reason.
func evaluate(r Record, location string, o observation, now time.Duration) (State, string) {
	if r.isElsewhere(location) {
		return StateWrongLocation, fmt.Sprintf("object_store is %s on this broker, but the cluster uses %s; correct the setting, "+
			"or copy all objects and run `felix bucket take-over --force` to move the cluster", location, r.Location)
	}
	state, reason := StateConfirming, "the broker is waiting for a response from "+location
	if o.listing.isValidFor(r) {
		state, reason = o.listing.evaluate(location)
	} else if !r.isNew() && r.Timeline.IsZero() {
		state, reason = StateRestored, restoredReason
	}
	isExpired := state == StateOwner && now-o.listing.sentAt > lease
	switch {
	case o.err != nil && (isExpired || state == StateConfirming || state == StateUnclaimed):
		return StateUnreachable, o.err.Error()
	case isExpired:
		return StateUnreachable, fmt.Sprintf("%s has not responded for %v; check the store and the network", location, lease)
	}
	return state, reason
}

const restoredReason = "the cluster was restored from a backup and only reads from the object store; " +
	"run `felix bucket take-over` if it replaces the original cluster"

// evaluate returns the state at the time of the listing, and Status.Reason.
func (l *listing) evaluate(location string) (State, string) {
	r, owner := l.record, ownerOf(l.claims)
	switch {
	case l.bucketIsAbsent:
		return StateMissing, fmt.Sprintf("the bucket or directory of %s does not exist; create or mount it, "+
			"or correct object_store", location)
	case r.isNew() && (owner.Number+1 == max(r.Timeline.Number, 1) || owner == r.Timeline):
		return StateUnclaimed, location + " is not claimed yet; a standalone broker claims it once it has a stream or an identity"
	case r.isNew() && !owner.IsZero():
		return StateForeign, fmt.Sprintf("%s belongs to another cluster (timeline %s); use another prefix, recover that "+
			"cluster with `felix restore`, or run `felix bucket take-over --force` to replace it or after a recovery "+
			"or a rebuild of the catalog", location, owner)
	case r.Timeline.IsZero():
		return StateRestored, restoredReason
	case owner == r.Timeline:
		return StateOwner, ""
	case slices.Contains(l.claims, r.Timeline) || owner.Number > r.Timeline.Number:
		return StateSuperseded, fmt.Sprintf("another cluster (timeline %s) has taken over %s; stop one of the two clusters, "+
			"and run `felix bucket take-over --force` if this cluster remains", owner, location)
	}
	return StateMissing, fmt.Sprintf("%s lacks the object %s, so it was emptied or is not the store of the other brokers; "+
		"bring its objects back, or run `felix bucket take-over --force` to continue without them", location, r.Timeline.ClaimKey())
}
