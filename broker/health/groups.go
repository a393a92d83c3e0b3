package health

import (
	"cmp"
	"slices"
	"strings"

	"felix/wal/record"
)

// This file combines the measurements that the shards and brokers have of a consumer group.

// GroupMembers lists the members of a consumer group that are connected to one broker.
type GroupMembers struct {
	StreamName
	Group string `json:"group"`
	// IDs identifies the members. A member that is connected to several brokers has the same ID on each.
	IDs []uint32 `json:"ids"`
}

// A GroupName is the fully qualified name of a consumer group.
type GroupName struct {
	StreamName
	Group string
}

// CountMembers returns the number of distinct members of each group in lists from any number of brokers.
func CountMembers(lists []GroupMembers) map[GroupName]int {
	idsByGroup := map[GroupName][]uint32{}
	for _, list := range lists {
		name := GroupName{list.StreamName, list.Group}
		idsByGroup[name] = append(idsByGroup[name], list.IDs...)
	}
	counts := make(map[GroupName]int, len(idsByGroup))
	for name, ids := range idsByGroup {
		slices.Sort(ids)
		counts[name] = len(slices.Compact(ids))
	}
	return counts
}

// CombineGroups returns a new list in which all entries of a consumer group are combined into one entry.
// Subscriptions are copied unchanged.
func CombineGroups(subscribers []Subscriber) []Subscriber {
	var combined []Subscriber
	positions := map[GroupName]int{} // index in combined
	for _, s := range subscribers {
		if s.IsGroup {
			name := GroupName{s.StreamName, s.DisplayName}
			if i, ok := positions[name]; ok {
				combined[i].addShards(&s)
				continue
			}
			positions[name] = len(combined)
		}
		combined = append(combined, s)
	}
	return combined
}

// addShards adds the measurements of other shards of the same group to s.
func (s *Subscriber) addShards(other *Subscriber) {
	// A shard that catches up must not hide a shard that stays behind.
	staysBehind := s.staysBehind() || other.staysBehind()
	if other.Lag > s.Lag || other.Lag == s.Lag && other.Shard < s.Shard {
		s.Lag, s.CatchingUp = other.Lag, other.CatchingUp
		s.Shard, s.Broker = other.Shard, other.Broker
	}
	s.CatchingUp = s.CatchingUp && !staysBehind
	if other.State == GroupWorking {
		s.State = GroupWorking
	}
	s.ReadRecordsPerSec += other.ReadRecordsPerSec
	s.PublishedRecordsPerSec += other.PublishedRecordsPerSec
	s.LagRecords += other.LagRecords
	s.LagSpan = max(s.LagSpan, other.LagSpan)

	s.LosingRecords = s.LosingRecords || other.LosingRecords
	s.RecentLostRecords += other.RecentLostRecords
	if other.TimeToRetentionLoss > 0 && (s.TimeToRetentionLoss == 0 || other.TimeToRetentionLoss < s.TimeToRetentionLoss) {
		s.TimeToRetentionLoss = other.TimeToRetentionLoss
	}
	s.RequiredRetentionBytes = max(s.RequiredRetentionBytes, other.RequiredRetentionBytes)

	s.Ordering = cmp.Or(s.Ordering, other.Ordering)
	s.InFlight += other.InFlight
	s.Delayed += other.Delayed
	s.KeyBlocked += other.KeyBlocked
	s.BacklogFull = s.BacklogFull || other.BacklogFull
	s.DeadLetters += other.DeadLetters
	s.RecentDeadLetters += other.RecentDeadLetters
	s.BlockingDeadLetters += other.BlockingDeadLetters
	s.DeadLettersHoldRecords = s.DeadLettersHoldRecords || other.DeadLettersHoldRecords
	// This compares the ratios of age to lease without dividing by zero.
	if s.OldestClaimAge == 0 || other.OldestClaimAge*s.LeaseDuration > s.OldestClaimAge*other.LeaseDuration {
		s.OldestClaimAge, s.LeaseDuration = other.OldestClaimAge, other.LeaseDuration
	}
}

// staysBehind reports whether s has a significant lag that does not shrink.
func (s *Subscriber) staysBehind() bool { return s.Lag > s.MaxLag/2 && !s.CatchingUp }

// mayHaveProblem reports whether s is close to the threshold of any rule.
func (s *Subscriber) mayHaveProblem() bool {
	return s.Lag > s.MaxLag/2 || s.TimeToRetentionLoss > 0 || s.RecentDeadLetters > 0 ||
		s.OldestClaimAge > s.LeaseDuration || s.BacklogFull || s.BlockingDeadLetters > 0 || s.RecentLostRecords > 0
}

// SubscriptionName returns the name of the named subscription whose stored position s measures. ok is
// false for an ordinary group and for a connected subscriber. The position counts as a group without members.
func (s *Subscriber) SubscriptionName() (name string, ok bool) {
	name, ok = strings.CutPrefix(s.DisplayName, record.SubscriptionPrefix)
	return name, ok && s.IsGroup
}
