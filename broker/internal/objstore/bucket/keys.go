package bucket

import (
	"cmp"
	"crypto/rand"
	"encoding/binary"
	"fmt"
	"strconv"
	"strings"
	"time"
)

// All numbers in keys have a fixed width, so that the order of the keys is the order of the numbers.

// The top levels of the keys.
const (
	ClaimsPrefix = "claims/"
	DataPrefix   = "data/"
	ProbesPrefix = "probes/"
)

// timeLayout is the basic format of ISO 8601, which has no character that a file name or a URL would have to escape.
const timeLayout = "20060102T150405.000000Z"

const incompleteSuffix = "-incomplete"

// A Timeline identifies the history of one cluster. The zero value means none. In JSON, it is the result of String.
type Timeline struct {
	Number uint32 `json:"-"` // starts at 1, and rises with each take-over
	Random uint64 `json:"-"` // distinguishes clusters that claim the same number
}

// Random returns a number that makes a key unique.
func Random() uint64 {
	var b [8]byte
	rand.Read(b[:]) // never returns an error
	return binary.LittleEndian.Uint64(b[:])
}

// IsZero reports whether t is no timeline.
func (t Timeline) IsZero() bool { return t == Timeline{} }

// Compare returns -1, 0 or 1 if t is earlier than, equal to or later than other.
func (t Timeline) Compare(other Timeline) int {
	return cmp.Or(cmp.Compare(t.Number, other.Number), cmp.Compare(t.Random, other.Random))
}

// String returns t as it appears in keys.
func (t Timeline) String() string { return fmt.Sprintf("%08x-%016x", t.Number, t.Random) }

// ParseTimeline is the inverse of Timeline.String.
func ParseTimeline(text string) (Timeline, error) {
	number, random, _ := strings.Cut(text, "-")
	t := Timeline{uint32(parseNumber(number, 16)), parseNumber(random, 16)}
	if t.String() != text {
		return Timeline{}, fmt.Errorf("invalid timeline %.40q", text)
	}
	return t, nil
}

// parseNumber ignores errors, because its callers format the result again and compare the texts.
func parseNumber(text string, base int) uint64 {
	n, _ := strconv.ParseUint(text, base, 64)
	return n
}

// MarshalText implements encoding.TextMarshaler.
func (t Timeline) MarshalText() ([]byte, error) { return []byte(t.String()), nil }

// UnmarshalText implements encoding.TextUnmarshaler.
func (t *Timeline) UnmarshalText(text []byte) (err error) {
	*t, err = ParseTimeline(string(text))
	return err
}

// ClaimKey returns the key of t's claim.
func (t Timeline) ClaimKey() string { return ClaimsPrefix + t.String() }

// Prefix returns the prefix of all data of t.
func (t Timeline) Prefix() string { return DataPrefix + t.String() + "/" }

// PointsPrefix returns the prefix of the manifests.
func (t Timeline) PointsPrefix() string { return t.Prefix() + "points/" }

// PointKey returns the key of a manifest. It keeps the microseconds of at.
func (t Timeline) PointKey(sequence uint64, at time.Time, random uint64) string {
	return fmt.Sprintf("%s%020d-%s-%016x", t.PointsPrefix(), sequence, at.UTC().Format(timeLayout), random)
}

// IncompletePointKey is like PointKey for an incomplete point.
func (t Timeline) IncompletePointKey(sequence uint64, at time.Time, random uint64) string {
	return t.PointKey(sequence, at, random) + incompleteSuffix
}

// CatalogsPrefix returns the prefix of the catalog's snapshots.
func (t Timeline) CatalogsPrefix() string { return t.Prefix() + "catalogs/" }

// CatalogKey returns the key of a snapshot of the catalog.
func (t Timeline) CatalogKey(random uint64) string {
	return fmt.Sprintf("%s%016x", t.CatalogsPrefix(), random)
}

// LanesPrefix returns the prefix of the backup frames of all lanes.
func (t Timeline) LanesPrefix() string { return t.Prefix() + "lanes/" }

// RunPrefix returns the prefix of the objects of a run.
func (t Timeline) RunPrefix(lane, run uint64) string {
	return fmt.Sprintf("%s%020d/%016x/", t.LanesPrefix(), lane, run)
}

// LaneKey returns the key of an object of a run.
func (t Timeline) LaneKey(lane, run, number uint64) string {
	return fmt.Sprintf("%s%020d", t.RunPrefix(lane, run), number)
}

// TierPrefix returns the prefix of the objects of all tiered shards.
func (t Timeline) TierPrefix() string { return t.Prefix() + "tier/" }

// ShardPrefix returns the prefix of the objects of a tiered shard.
func (t Timeline) ShardPrefix(stream uint64, shard uint32) string {
	return fmt.Sprintf("%s%020d/%010d/", t.TierPrefix(), stream, shard)
}

// TierKey returns the key of an object of a tiered shard.
func (t Timeline) TierKey(stream uint64, shard uint32, random uint64) string {
	return fmt.Sprintf("%s%016x", t.ShardPrefix(stream, shard), random)
}

// GarbagePrefix returns the prefix of the sweeper's lists.
func (t Timeline) GarbagePrefix() string { return t.Prefix() + "garbage/" }

// GarbageKey returns the key of a list of objects that await their deletion.
func (t Timeline) GarbageKey(random uint64) string {
	return fmt.Sprintf("%s%016x", t.GarbagePrefix(), random)
}

// CorruptPrefix returns the prefix of the marks of objects that may be corrupt.
func (t Timeline) CorruptPrefix() string { return t.Prefix() + "corrupt/" }

// ScrubPrefix returns the prefix of the position of the scrubber's pass.
func (t Timeline) ScrubPrefix() string { return t.Prefix() + "scrub/" }

// A Kind is the purpose of an object.
type Kind uint8

// The kinds of objects. The comments name the fields of Key that they use.
const (
	KindClaim           Kind = iota + 1 // Timeline
	KindPoint                           // Timeline, Sequence, Time, Random
	KindCatalog                         // Timeline, Random
	KindLane                            // Timeline, Lane, Run, Number
	KindTier                            // Timeline, Stream, Shard, Random
	KindProbe                           // Random
	KindGarbage                         // Timeline, Random
	KindIncompletePoint                 // Timeline, Sequence, Time, Random
	KindCorruptMark                     // Timeline, Stream, Shard, Random
	KindLaneMark                        // Timeline, Lane, Run, Number
	KindCatalogMark                     // Timeline, Random
	KindScrubPosition                   // Timeline, Stream, Shard, From, To
)

// A Key is the parsed key of an object.
type Key struct {
	Kind              Kind
	Timeline          Timeline
	Sequence          uint64
	Time              time.Time
	Lane, Run, Number uint64
	Stream            uint64
	Shard             uint32
	From, To          uint64 // the offsets of the shard that the scrubber has yet to read
	Random            uint64
}

// String returns the key as the store knows it.
func (k Key) String() string {
	switch k.Kind {
	case KindClaim:
		return k.Timeline.ClaimKey()
	case KindPoint:
		return k.Timeline.PointKey(k.Sequence, k.Time, k.Random)
	case KindIncompletePoint:
		return k.Timeline.IncompletePointKey(k.Sequence, k.Time, k.Random)
	case KindCatalog:
		return k.Timeline.CatalogKey(k.Random)
	case KindLane:
		return k.Timeline.LaneKey(k.Lane, k.Run, k.Number)
	case KindTier:
		return k.Timeline.TierKey(k.Stream, k.Shard, k.Random)
	case KindCorruptMark:
		return fmt.Sprintf("%s%d/%d/%016x", k.Timeline.CorruptPrefix(), k.Stream, k.Shard, k.Random)
	case KindLaneMark:
		return fmt.Sprintf("%slanes/%d/%016x-%d", k.Timeline.CorruptPrefix(), k.Lane, k.Run, k.Number)
	case KindCatalogMark:
		return fmt.Sprintf("%scatalogs/%016x", k.Timeline.CorruptPrefix(), k.Random)
	case KindGarbage:
		return k.Timeline.GarbageKey(k.Random)
	case KindScrubPosition:
		return fmt.Sprintf("%s%020d-%010d-%020d-%020d", k.Timeline.ScrubPrefix(), k.Stream, k.Shard, k.From, k.To)
	case KindProbe:
		return fmt.Sprintf("%s%016x", ProbesPrefix, k.Random)
	}
	return ""
}

// Mark returns the key that reports the object k as corrupt to the cluster with the timeline owner. The result is zero
// if that cluster cannot depend on the object. It inherits tiered objects, but no other objects.
func (k Key) Mark(owner Timeline) Key {
	switch {
	case k.Kind == KindTier:
		k.Kind = KindCorruptMark
		k.Timeline = owner
	case k.Kind == KindLane && k.Timeline == owner:
		k.Kind = KindLaneMark
	case k.Kind == KindCatalog && k.Timeline == owner:
		k.Kind = KindCatalogMark
	default:
		return Key{}
	}
	return k
}

// ParseKey is the inverse of Key.String. It returns false for every key that this build would not write. Such an
// object belongs to a later build or to another program, and must not be deleted.
func ParseKey(key string) (k Key, ok bool) {
	var parts [6]string
	copy(parts[:], strings.SplitN(key, "/", len(parts)))
	k.Timeline, _ = ParseTimeline(parts[1]) // the comparison at the end detects all errors
	switch {
	case strings.HasPrefix(key, ClaimsPrefix):
		k.Kind = KindClaim
	case strings.HasPrefix(key, ProbesPrefix):
		k.Kind = KindProbe
		k.Random = parseNumber(parts[1], 16)
	case parts[2] == "points":
		sequence, rest, _ := strings.Cut(parts[3], "-")
		at, random, _ := strings.Cut(rest, "-")
		random, isIncomplete := strings.CutSuffix(random, incompleteSuffix)
		k.Kind = KindPoint
		if isIncomplete {
			k.Kind = KindIncompletePoint
		}
		k.Sequence = parseNumber(sequence, 10)
		k.Time, _ = time.Parse(timeLayout, at)
		k.Random = parseNumber(random, 16)
	case parts[2] == "catalogs":
		k.Kind = KindCatalog
		k.Random = parseNumber(parts[3], 16)
	case parts[2] == "garbage":
		k.Kind = KindGarbage
		k.Random = parseNumber(parts[3], 16)
	case parts[2] == "scrub":
		var numbers [4]string
		copy(numbers[:], strings.SplitN(parts[3], "-", len(numbers)))
		k.Kind = KindScrubPosition
		k.Stream = parseNumber(numbers[0], 10)
		k.Shard = uint32(parseNumber(numbers[1], 10))
		k.From = parseNumber(numbers[2], 10)
		k.To = parseNumber(numbers[3], 10)
	case parts[2] == "lanes":
		k.Kind = KindLane
		k.Lane = parseNumber(parts[3], 10)
		k.Run = parseNumber(parts[4], 16)
		k.Number = parseNumber(parts[5], 10)
	case parts[2] == "corrupt" && parts[3] == "catalogs":
		k.Kind = KindCatalogMark
		k.Random = parseNumber(parts[4], 16)
	case parts[2] == "corrupt" && parts[3] == "lanes":
		run, number, _ := strings.Cut(parts[5], "-")
		k.Kind = KindLaneMark
		k.Lane = parseNumber(parts[4], 10)
		k.Run = parseNumber(run, 16)
		k.Number = parseNumber(number, 10)
	case parts[2] == "tier" || parts[2] == "corrupt":
		k.Kind = KindTier
		if parts[2] == "corrupt" {
			k.Kind = KindCorruptMark
		}
		k.Stream = parseNumber(parts[3], 10)
		k.Shard = uint32(parseNumber(parts[4], 10))
		k.Random = parseNumber(parts[5], 16)
	}
	if k.Kind == 0 || k.String() != key {
		return Key{}, false
	}
	return k, true
}
