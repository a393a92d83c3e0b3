package health

import (
	"fmt"
	"math"
	"regexp"
	"strings"
	"time"
	"unicode"

	"github.com/dustin/go-humanize"
)

// Seconds is a duration in seconds. It is a plain number in JSON.
type Seconds float64

const (
	minute Seconds = 60
	hour           = 60 * minute
	day            = 24 * hour
)

// SecondsOf converts a time.Duration to Seconds.
func SecondsOf(d time.Duration) Seconds { return Seconds(d.Seconds()) }

// Duration converts s to a time.Duration. s must be less than 290 years.
func (s Seconds) Duration() time.Duration { return time.Duration(float64(s) * float64(time.Second)) }

// String formats s for display, for example "0.34 ms", "0.8 s", "4 min 10 s" or "2 d 3 h".
func (s Seconds) String() string {
	two := func(large, small Seconds, largeUnit, smallUnit string) string {
		text := fmt.Sprintf("%d %s", int64(s/large), largeUnit)
		if rest := int64(s) % int64(large) / int64(small); rest > 0 {
			text += fmt.Sprintf(" %d %s", rest, smallUnit)
		}
		return text
	}
	switch {
	case s < 0:
		return "-" + (-s).String()
	case s == 0:
		return "0 s"
	case s < 0.001:
		return fmt.Sprintf("%.2f ms", s*1000)
	case s < 0.1:
		return fmt.Sprintf("%.1f ms", s*1000)
	case s < 10:
		return fmt.Sprintf("%.1f s", s)
	case s < minute:
		return fmt.Sprintf("%d s", int(s))
	case s < hour:
		return two(minute, 1, "min", "s")
	case s < day:
		return two(hour, minute, "h", "min")
	}
	return two(day, hour, "d", "h")
}

// formatAsFlag formats s as a CLI flag value such as "36h", rounded down to a coarse unit.
func (s Seconds) formatAsFlag() string {
	switch {
	case s >= 2*day:
		return fmt.Sprintf("%dd", int(s/day))
	case s >= 2*hour:
		return fmt.Sprintf("%dh", int(s/hour))
	case s >= 10*minute:
		return fmt.Sprintf("%dm", int(s/minute))
	}
	return fmt.Sprintf("%ds", max(int(s), 1))
}

func (s Seconds) abs() Seconds { return max(s, -s) }

// Sanitize makes text safe to display in a terminal or browser. It replaces whitespace with spaces,
// and other control characters, bidirectional marks and invalid UTF-8 with U+FFFD.
func Sanitize(text string) string {
	return strings.Map(func(r rune) rune {
		switch {
		case unicode.IsSpace(r):
			return ' '
		case !unicode.IsGraphic(r):
			return unicode.ReplacementChar
		}
		return r
	}, text)
}

var shellSafeWord = regexp.MustCompile(`^[\w/.:@=,+-]+$`)

// shellQuote quotes text as a single shell word.
func shellQuote(text string) string {
	if shellSafeWord.MatchString(text) {
		return text
	}
	return "'" + strings.ReplaceAll(text, "'", `'\''`) + "'"
}

// FormatCLICommand returns the felix command line "verb NAME flags" for the stream n. It is not a method, because
// the methods of StreamName are part of the stable API.
func FormatCLICommand(n StreamName, verb, flags string) string {
	return n.formatCLICommand(verb, flags, n.Stream)
}

// formatCLICommand returns a felix command line that acts on the tenant and namespace of n. The
// strings in names become shell-quoted positional arguments. The flags string is appended verbatim
// and must be empty or begin with a space.
func (n StreamName) formatCLICommand(verb, flags string, names ...string) string {
	// Commands that delete records always name the tenant and namespace, because the user may
	// have configured other defaults.
	deletes := verb == "stream trim" || verb == "stream set" || verb == "transaction abort"
	if deletes || n.Tenant != "default" {
		flags += " --tenant " + shellQuote(n.Tenant)
	}
	if deletes || n.Namespace != "default" && n.Namespace != "" {
		flags += " -n " + shellQuote(n.Namespace)
	}
	args, dashed := "", false
	for _, name := range names {
		args += " " + shellQuote(name)
		dashed = dashed || strings.HasPrefix(name, "-")
	}
	if dashed { // the name would be parsed as a flag
		return "felix " + verb + flags + " --" + args
	}
	return "felix " + verb + args + flags
}

func formatBytes[N int | int64 | float64](n N) string { return humanize.IBytes(uint64(max(n, 0))) }

func formatNumber[N int | int64 | uint64 | float64](n N) string {
	if f := float64(n); f < 10 {
		return humanize.FtoaWithDigits(f, 1)
	}
	return humanize.Comma(int64(math.Round(float64(n))))
}

func formatPercent(share float64) string { return formatNumber(100*share) + " %" }

// formatCount formats a number with its noun, such as "1 lane" or "8 lanes".
func formatCount[N int | uint64](n N, noun string) string {
	if n != 1 {
		noun += "s"
	}
	return formatNumber(n) + " " + noun
}

// formatTime formats the time now+delay in UTC. It omits the date if that time is today, and gives
// only the weekday if it is less than six days ahead.
func formatTime(now time.Time, delay Seconds) string {
	then := now.Add(min(delay, 36500*day).Duration()).UTC()
	switch {
	case then.Format(time.DateOnly) == now.UTC().Format(time.DateOnly):
		return then.Format("15:04 UTC")
	case delay > 0 && delay < 6*day:
		return then.Format("Monday 15:04 UTC")
	}
	return then.Format("2 January 2006, 15:04 UTC")
}
