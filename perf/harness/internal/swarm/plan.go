package swarm

import (
	"cmp"
	"fmt"
	"hash/fnv"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"time"
)

// noFeatures is the name of the empty set on the command line.
const noFeatures = "none"

// A plan determines a trial, except for the schedule of its goroutines.
type plan struct {
	seed     uint64
	features []string // in the order of the table
}

// has reports whether the plan has at least one of the named features.
func (p plan) has(names ...string) bool {
	found := false
	for _, name := range names {
		if !isFeature(name) {
			panic("BUG: unknown feature " + name)
		}
		found = found || slices.Contains(p.features, name)
	}
	return found
}

// String returns the features as the flag -features expects them.
func (p plan) String() string { return cmp.Or(strings.Join(p.features, ","), noFeatures) }

// random returns the generator for one purpose. Each purpose has its own sequence, so that the removal of a
// feature leaves the choices of the other features unchanged.
func (p plan) random(purpose string) random {
	hash := fnv.New64a()
	hash.Write([]byte(purpose))
	return random{rand.New(&lockedSource{source: rand.NewPCG(p.seed, hash.Sum64())})}
}

// A Choice constrains the features of all plans.
type Choice struct {
	Required, Omitted []string
	IsFixed           bool // no features are added to the required features
}

// Validate returns an error if c names an unknown feature.
func (c Choice) Validate() error {
	for _, name := range slices.Concat(c.Required, c.Omitted) {
		if name != noFeatures && !isFeature(name) {
			return fmt.Errorf("unknown feature %q; -list prints the features", name)
		}
	}
	return nil
}

// plan returns the plan for a seed. The share of the features that it has varies between seeds.
func (c Choice) plan(seed uint64) plan {
	p := plan{seed: seed}
	share := 0.15 + 0.4*p.random("share").Float64()
	drawn := make(map[string]bool)
	for _, f := range features {
		drawn[f.name] = !c.IsFixed && p.random("use "+f.name).chance(cmp.Or(f.chance, share))
	}
	drawn["pinned"] = !c.IsFixed && seed%2 == 0 // Both modes get half of any range of seeds.
	for _, f := range features {
		isDrawn := drawn[f.name] || drawn[f.drawnWith]
		if (isDrawn || slices.Contains(c.Required, f.name)) && !slices.Contains(c.Omitted, f.name) {
			p.features = append(p.features, f.name)
		}
	}
	return p
}

// shrink removes features from a failed plan for as long as it still fails and hasTime returns true. It tries
// ever smaller runs of features, as delta debugging does (Zeller and Hildebrandt, "Simplifying and Isolating
// Failure-Inducing Input", 2002).
func shrink(failed plan, hasTime func() bool, fails func(plan) bool) plan {
	for size := len(failed.features); size > 1; {
		size = (size + 1) / 2
		for from := 0; from < len(failed.features) && hasTime(); {
			to := min(from+size, len(failed.features))
			smaller := plan{failed.seed, slices.Concat(failed.features[:from], failed.features[to:])}
			if fails(smaller) {
				failed = smaller
			} else {
				from = to
			}
		}
	}
	return failed
}

// A random is a generator that is safe for concurrent use.
type random struct{ *rand.Rand }

// chance returns true with the given probability.
func (r random) chance(probability float64) bool { return r.Float64() < probability }

// between returns a number from low to high, inclusive.
func (r random) between(low, high int) int { return low + r.IntN(high-low+1) }

// upTo returns a duration from zero to limit.
func (r random) upTo(limit time.Duration) time.Duration {
	return time.Duration(r.Int64N(int64(limit) + 1))
}

// pick returns one of the options.
func pick[T any](r random, options ...T) T { return options[r.IntN(len(options))] }

type lockedSource struct {
	mu     sync.Mutex
	source rand.Source
}

func (s *lockedSource) Uint64() uint64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.source.Uint64()
}
