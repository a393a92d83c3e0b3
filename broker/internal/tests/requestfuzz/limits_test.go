package requestfuzz

import (
	"regexp"
	"strings"

	"felix/broker/internal/shard"
	"felix/broker/unstable"
)

// The terms of allocationLimit that apply to every request.
const (
	// bytesPerRequestByte covers the copies of a published record: the read buffer, the decoded JSON,
	// the batch with its key, the commit group and the replay ring.
	bytesPerRequestByte = 8
	// bytesPerResponseByte covers the data as it is read, as structs, and in a growing output buffer.
	bytesPerResponseByte = 12
	// constantBytes covers buffers that a pool allocates on demand, and the error of the measurement.
	constantBytes = 1 << 20
)

// allowances lists the requests whose work does not follow from their size alone. Each of them has a
// fixed limit in the broker. The terms are added to the general limit.
var allowances = []struct {
	targets *regexp.Regexp
	bytes   func(requestBytes, shards int) int
}{
	// A key is copied into each record or change, up to shard.KeyExpansionLimit: 1 MiB, or four times
	// the request. The result is in memory up to four times.
	{regexp.MustCompile(`^(publish(_batch|_idempotent|_if| frame)|commit)$`),
		func(requestBytes, _ int) int { return 4 * shard.KeyExpansionLimit(requestBytes) }},
	// A read of the log loads whole batches, because a checksum covers a batch. The largest batch of the
	// fixture has 1 MiB.
	{regexp.MustCompile(`^(subscribe|stream_read|group_poll|consumer frame)$|/payload$|/groups|/named-`), fixedMiB(3)},
	// A search reads up to 100,000 records, however few of them it returns. The fixture has 30,000.
	{regexp.MustCompile(`^GET .*/records$`), fixedMiB(12)},
	// A range of 29 bytes in a settle frame becomes a request to a shard, of about 1 KiB. The broker limits
	// the number of pending ranges.
	{regexp.MustCompile(`^consumer frame$`), func(requestBytes, _ int) int { return 32 * requestBytes }},
	// The shards of a new or grown stream or cache count towards the tenant's quota.
	{regexp.MustCompile(`^stream_(create|grow)$|^POST .*/(streams|caches)$|^PATCH .*/streams/`), kiBPerShard(4)},
	// A growth also creates the fixture's group and a changelog in each new shard, which takes about 10 KiB.
	// The tenant's memory quota covers that state.
	{regexp.MustCompile(`^PATCH .*/streams/\{stream\}$`), kiBPerShard(10)},
	// The first invitation starts the cluster.
	{regexp.MustCompile(`^` + inviteRoute + `$`), fixedMiB(3)},
}

func fixedMiB(n int) func(int, int) int { return func(_, _ int) int { return n << 20 } }

func kiBPerShard(n int) func(int, int) int {
	return func(_, shards int) int { return shards * n << 10 }
}

// allowedShards returns the valid number of shards that the request names, and at least 1,024.
func (r *request) allowedShards() int {
	for _, f := range r.fields {
		isShardCount := f.kind == numberField && strings.EqualFold(f.name, "shards")
		if isShardCount && f.isExtreme() && extremeNumbers[f.choice-1] == unstable.MaxShards {
			return unstable.MaxShards
		}
	}
	return 1024
}

// allocationLimit returns the number of bytes that the process may allocate during an exchange.
func allocationLimit(req *request, m measurement) int {
	limit := bytesPerRequestByte*m.requestBytes + bytesPerResponseByte*m.responseBytes + constantBytes
	for _, a := range allowances {
		if a.targets.MatchString(req.name) {
			limit += a.bytes(m.requestBytes, req.allowedShards())
		}
	}
	return limit
}
