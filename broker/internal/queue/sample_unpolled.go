package queue

import (
	"slices"

	"felix/broker/internal/base/quota"
	"felix/broker/internal/shard"
)

// maxAddedGroupSamples limits the samples, of about 200 bytes each, that addUnpolledShards adds for one tenant.
// Beyond the limit, one sample stands for all shards that a group has never polled.
const maxAddedGroupSamples = 16384

// addUnpolledShards adds to each sample the groups that exist only in other shards of its stream, so that a group's
// lag includes the shards that it has never polled. It knows the groups of every shard that has a local replica.
func addUnpolledShards(shards []*shard.Shard, samples []TrafficSample) {
	added := make(map[*quota.Tenant]int)
	for len(shards) > 0 {
		count := 1
		for count < len(shards) && shards[count].Stream() == shards[0].Stream() {
			count++
		}
		if s := newStreamSamples(samples[:count]); s.missingCount > 0 {
			if tenant := shards[0].Tenant(); added[tenant]+s.missingCount <= maxAddedGroupSamples {
				added[tenant] += s.missingCount
				s.addEachShard()
			} else {
				s.addOneShardPerGroup()
			}
		}
		shards, samples = shards[count:], samples[count:]
	}
}

// streamSamples holds the samples of the shards of one stream that this broker serves.
type streamSamples struct {
	served []*TrafficSample
	// polled has an entry for each group of the stream, with the sorted indexes in served at which the group exists.
	polled       map[string][]int
	missingCount int // pairs of a group and a served shard in which it does not exist
}

func newStreamSamples(samples []TrafficSample) (s streamSamples) {
	if !slices.ContainsFunc(samples, func(t TrafficSample) bool { return t.Outcomes != nil }) {
		return s
	}
	s.polled = make(map[string][]int)
	for i := range samples {
		t := &samples[i]
		for _, g := range t.Outcomes {
			indexes := s.polled[g.Name]
			if t.HasGroupState() {
				indexes = append(indexes, len(s.served))
			}
			s.polled[g.Name] = indexes
		}
		if t.HasGroupState() {
			s.served = append(s.served, t)
			s.missingCount -= len(t.Groups)
		}
	}
	s.missingCount += len(s.polled) * len(s.served)
	return s
}

func (s *streamSamples) addEachShard() {
	for name, indexes := range s.polled {
		for i, t := range s.served {
			if _, exists := slices.BinarySearch(indexes, i); !exists {
				t.Groups = append(t.Groups, Sample{Name: name, Info: *t.newGroupInfo})
			}
		}
	}
}

// addOneShardPerGroup adds each group to the first unpolled shard that has records, with the lag of the others in
// Sample.OtherShardsLag.
func (s *streamSamples) addOneShardPerGroup() {
	var totalLag uint64
	var nonEmpty []int
	for i, t := range s.served {
		if lag := t.newGroupInfo.Lag(); lag > 0 {
			totalLag += lag
			nonEmpty = append(nonEmpty, i)
		}
	}
	for name, indexes := range s.polled {
		first := slices.IndexFunc(nonEmpty, func(i int) bool {
			_, exists := slices.BinarySearch(indexes, i)
			return !exists
		})
		if first < 0 {
			continue
		}
		t := s.served[nonEmpty[first]]
		otherLag := totalLag - t.newGroupInfo.Lag()
		for _, i := range indexes {
			otherLag -= s.served[i].newGroupInfo.Lag()
		}
		t.Groups = append(t.Groups, Sample{Name: name, Info: *t.newGroupInfo, OtherShardsLag: otherLag})
	}
}
