package frozen

import (
	"fmt"

	"felix/client"
)

func writeCommits(s *tenant) {
	s.create("events", client.StreamOptions{})
	s.must(errorOf(s.client.PublishEvent(s.ctx, "events", client.Event{
		Entity: "order", Data: []byte("created"), Changes: []client.StateChange{{Key: "cart", Value: []byte("full")}},
	})))
	s.must(errorOf(s.client.PublishEvent(s.ctx, "events", client.Event{
		Entity: "order", Data: []byte("paid"),
		Changes: []client.StateChange{{Key: "cart", Delete: true}, {Key: "status", Value: []byte("paid")}},
	})))
	s.noteRecords("events", 2)
}

func checkCommits(s *tenant) {
	state, err := s.client.StateGet(s.ctx, "events", "order", "status")
	s.must(err)
	s.equal("committed state", fmt.Sprintf("%s at %d", state.Value, state.Version), "paid at 1")
	state, err = s.client.StateGet(s.ctx, "events", "order", "cart")
	s.must(err)
	s.equal("version of deleted state", state.Version, client.Absent)
}

func writeCache(s *tenant) {
	caches := s.path + "/namespaces/default/caches"
	s.request("POST "+caches, `{"cache": "memory", "durable": false}`)
	// A recreated cache has a base for its versions.
	s.request("POST "+caches, `{"cache": "values"}`)
	s.request("DELETE "+caches+"/values", `{"cache": "values"}`)
	s.request("POST "+caches, `{"cache": "values", "shards": 2, "display_name": "A cache"}`)
	s.request("PATCH "+caches+"/values", `{"display_name": "A renamed cache"}`)
	cache := s.client.Cache("values")
	for _, key := range []string{"plain", "deleted"} {
		s.must(cache.Put(s.ctx, key, []byte("old"), 0))
		s.must(errorOf(cache.Add(s.ctx, key, -7, 0)))
	}
	s.must(cache.Put(s.ctx, "plain", []byte("round 0"), 0))
	s.must(cache.Put(s.ctx, "empty", []byte{}, 0))
	s.must(cache.Put(s.ctx, "large", []byte(text(100<<10)), afterRounds))
	s.must(cache.Put(s.ctx, "expiring", []byte("soon"), betweenRounds))
	s.must(errorOf(cache.Add(s.ctx, "expiring", 1<<40, betweenRounds)))
	s.must(errorOf(cache.Delete(s.ctx, "deleted")))
	_, _, err := cache.DeleteCounter(s.ctx, "deleted")
	s.must(err)
	_, version, err := cache.Get(s.ctx, "large")
	s.must(err)
	s.Numbers["cache version"] = int64(version)
}

func checkCache(s *tenant) {
	cache := s.client.Cache("values")
	for key, want := range map[string][]byte{
		"plain": fmt.Append(nil, "round ", s.round), "empty": {}, "deleted": nil,
		"expiring": byRound(s, []byte("soon"), nil),
	} {
		value, _, err := cache.Get(s.ctx, key)
		s.must(err)
		s.equal("cache value "+key, value, want)
	}
	value, version, err := cache.Get(s.ctx, "large")
	s.must(err)
	s.equal("the large cache value is intact", string(value) == text(100<<10), true)
	// A restore gives all values new versions.
	s.equal("the version is unchanged", int64(version) == s.Numbers["cache version"], s.archive != backup)
	for key, want := range map[string]int64{
		"plain": byRound[int64](s, -7, 3), "deleted": 0, "expiring": byRound[int64](s, 1<<40, 0),
	} {
		sum, _, err := cache.Counter(s.ctx, key)
		s.must(err)
		s.equal("counter "+key, sum, want)
	}
	s.must(cache.Put(s.ctx, "plain", fmt.Append(nil, "round ", s.round+1), 0))
	s.must(errorOf(cache.Add(s.ctx, "plain", 10, 0)))
}
