package swarm

import (
	"fmt"
	"math"
	"slices"
	"sync"
	"time"

	"github.com/anishathalye/porcupine"

	"felix/broker/api"
	"felix/client"
)

// ContendedCache is the cache whose history must be linearizable.
const ContendedCache = "contended"

// A cacheCall is the input of a cache operation: a put, or a get if value is empty.
type cacheCall struct{ key, value string }

// registerModel is the sequential specification of one cache key.
var registerModel = porcupine.Model{
	Init: func() any { return "" },
	Step: func(state, input, output any) (bool, any) {
		if value := input.(cacheCall).value; value != "" {
			return true, value
		}
		return output == state, state
	},
}

// contendForKeys lets three clients put and get a few keys, and checks that their history is linearizable.
func contendForKeys(a *app) {
	request := api.CacheRequest{Cache: ContendedCache, Shards: new(uint32(3)), Durable: new(true)}
	a.createResource("caches", ContendedCache, request)
	var histories [3][]porcupine.Operation
	var callers sync.WaitGroup
	start := time.Now()
	for i := range histories {
		cache := a.connect().Cache(ContendedCache)
		callers.Go(func() {
			a.repeat(10*time.Millisecond, func() {
				if operation, hasEffect := a.callCache(cache, start); hasEffect {
					histories[i] = append(histories[i], operation)
				}
			})
		})
	}
	callers.Wait()
	a.must("use the cache", checkLinearizable(slices.Concat(histories[:]...)))
}

// callCache puts or gets a random key. Its times are nanoseconds since start.
func (a *app) callCache(cache *client.Cache, start time.Time) (operation porcupine.Operation, hasEffect bool) {
	// The keys change every 20 s, because the cost of the check grows quickly with the length of a key's history.
	call := cacheCall{key: fmt.Sprint(time.Since(start).Truncate(20*time.Second), "-", a.IntN(4))}
	operation.Call = int64(time.Since(start))
	var value []byte
	var err error
	if a.IntN(3) == 0 {
		call.value = fmt.Sprint(lastPayloadID.Add(1))
		err = cache.Put(a.ctx, call.key, []byte(call.value), 0)
	} else if a.cacheUsesHTTP() {
		// Only gets use HTTP. Puts would fail at once in an outage, and each failed put slows the check down.
		value, _, err = a.getOverHTTP(ContendedCache, call.key)
	} else {
		value, _, err = cache.Get(a.ctx, call.key)
	}
	operation.Input = call
	operation.Output = string(value)
	operation.Return = int64(time.Since(start))
	if !a.check(a.ctx, "use the cache", err) {
		operation.Return = math.MaxInt64 // A failed put may take effect at any later time.
		return operation, call.value != ""
	}
	return operation, true
}

func checkLinearizable(history []porcupine.Operation) error {
	byKey := make(map[string][]porcupine.Operation)
	for _, operation := range history {
		key := operation.Input.(cacheCall).key
		byKey[key] = append(byKey[key], operation)
	}
	for key, operations := range byKey {
		if !porcupine.CheckOperations(registerModel, operations) {
			return fmt.Errorf("the %d calls for the key %q are not linearizable", len(operations), key)
		}
	}
	return nil
}
