package impact

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/dustin/go-humanize"

	"felix/broker/api"
	"felix/broker/health"
	"felix/wal/record"
)

// maxNames limits the groups and the streams that a summary lists.
const maxNames = 5

// The errors of Tally.Check.
var (
	ErrOtherTarget = errors.New("the confirmation does not match the request, because the object was recreated or " +
		"its settings were changed; nothing was changed; preview the request again")
	ErrGrown = errors.New("the request would delete or skip more than its preview has shown; nothing was changed; " +
		"preview it again")
	ErrMalformed = errors.New("confirm is malformed; give a token from the response to dry_run=true")
)

// limitedCounts returns the counts that must not grow between a preview and its confirmation.
func (t *Tally) limitedCounts() []uint64 {
	c := &t.counts
	return []uint64{c.Records, c.Unfinished, c.Delayed, c.DeadLetters, c.Keys}
}

// Impact returns the result of all calls, which must have returned.
func (t *Tally) Impact() api.Impact {
	result := t.counts
	result.Summary = t.summarize()
	result.ConfirmAny = fmt.Sprintf("%016x", t.identity)
	result.Confirm = fmt.Sprintf("%s-%016x", result.ConfirmAny, t.extent)
	for _, count := range t.limitedCounts() {
		result.Confirm += fmt.Sprint("-", count)
	}
	return result
}

// Check returns an error unless token, which is from an earlier Impact, covers the losses of t.
func (t *Tally) Check(token string) error {
	var identity, extent uint64
	shown := make([]uint64, len(t.limitedCounts()))
	fields := []any{&identity, &extent}
	for i := range shown {
		fields = append(fields, &shown[i])
	}
	parsed, _ := fmt.Sscanf(token, "%x-%x"+strings.Repeat("-%d", len(shown)), fields...)
	confirmsAny := token == fmt.Sprintf("%016x", identity)
	switch {
	case !confirmsAny && parsed < len(fields):
		return ErrMalformed
	case identity != t.identity:
		return ErrOtherTarget
	case confirmsAny:
		return nil
	case extent != t.extent:
		return ErrGrown
	}
	for i, count := range t.limitedCounts() {
		if count > shown[i] {
			return ErrGrown
		}
	}
	return nil
}

// summarize describes the losses in whole sentences. It returns "" if there are none.
func (t *Tally) summarize() string {
	c := &t.counts
	format := func(count uint64, noun string) string {
		if count != 1 {
			noun += "s"
		}
		return humanize.Comma(int64(count)) + " " + noun
	}
	upTo := ""
	if c.IsUpperLimit {
		upTo = "up to "
	}
	var sentences []string
	add := func(applies bool, verb, rest string) {
		switch {
		case !applies:
		case len(sentences) == 0:
			sentences = append(sentences, "This "+verb+" "+rest+".")
		default:
			sentences = append(sentences, "It also "+verb+" "+rest+".")
		}
	}
	add(c.Records > 0, "deletes", upTo+format(c.Records, "record")+"; "+t.describeUnfinished())
	if c.Compacts {
		sentences = append(sentences, "Compaction keeps the latest record of each key, unless that is a tombstone.")
	}
	add(c.Records == 0 && c.Unfinished > 0, "skips", format(c.Unfinished, "unread or unfinished record"))
	add(c.Delayed > 0, "deletes", upTo+format(c.Delayed, "delayed record")+" before the time of delivery")
	add(c.DeadLetters > 0 && !t.RedrivesDeadLetters, "deletes", format(c.DeadLetters, "dead letter"))
	add(c.DeadLetters > 0 && t.RedrivesDeadLetters, "returns", format(c.DeadLetters, "dead letter")+" to the group")
	add(c.Keys > 0, "deletes", format(c.Keys, "key"))
	if streams := listLargest(t.streams, health.Sanitize); streams != "" {
		sentences = append(sentences, "Check the streams that lose most ("+streams+").")
	}
	return strings.Join(sentences, " ")
}

func (t *Tally) describeUnfinished() string {
	count := t.counts.Unfinished
	switch {
	case len(t.consumers) == 0:
		return "none is tracked by a consumer group or a named subscription"
	case count == 0:
		return "all consumer groups and named subscriptions have finished them"
	}
	text := humanize.Comma(int64(count)) + " are unread or unfinished"
	if count == 1 {
		text = "1 is unread or unfinished"
	}
	if !t.NamesConsumers {
		return text
	}
	return text + " (" + listLargest(t.consumers, labelConsumer) + ")"
}

func labelConsumer(name string) string {
	if subscription, isSubscription := strings.CutPrefix(name, record.SubscriptionPrefix); isSubscription {
		return "subscription " + health.Sanitize(subscription)
	}
	return "group " + health.Sanitize(name)
}

// listLargest lists the labels of the names with the largest counts. It returns "" if all counts are zero.
func listLargest(counts map[string]uint64, label func(name string) string) string {
	names := slices.SortedFunc(maps.Keys(counts), func(a, b string) int {
		return cmp.Or(cmp.Compare(counts[b], counts[a]), cmp.Compare(a, b))
	})
	names = slices.DeleteFunc(names, func(name string) bool { return counts[name] == 0 })
	var items []string
	for _, name := range names[:min(len(names), maxNames)] {
		items = append(items, label(name)+": "+humanize.Comma(int64(counts[name])))
	}
	if more := len(names) - len(items); more > 0 {
		items = append(items, fmt.Sprintf("and %d more", more))
	}
	return strings.Join(items, ", ")
}
