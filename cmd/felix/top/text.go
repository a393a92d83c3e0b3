package top

import (
	"fmt"
	"io"
	"math"
	"slices"
	"strings"
	"time"
	"unicode"

	"github.com/charmbracelet/x/ansi"
	"github.com/dustin/go-humanize"

	"felix/broker/health"
)

// A Terminal describes the capabilities of the output. The zero value describes a file: no size
// limit, no colour, and UTF-8.
type Terminal struct {
	Width, Height  int
	SupportsColour bool
	ASCIIOnly      bool
}

// Print writes lines to w, removing colours and non-ASCII characters if t does not support them.
func (t Terminal) Print(w io.Writer, lines ...string) error {
	var text strings.Builder
	for _, line := range lines {
		if !t.SupportsColour {
			line = ansi.Strip(line)
		}
		text.WriteString(strings.TrimRight(t.replaceUnsupportedGlyphs(line), " ") + "\n")
	}
	_, err := io.WriteString(w, text.String())
	return err
}

// The non-ASCII glyphs that the screens use, and their ASCII replacements in the same order.
const (
	barGlyphs     = "▁▂▃▄▅▆▇█"
	unicodeGlyphs = barGlyphs + "●▲…"
	asciiGlyphs   = "_.:-=+*#" + "!^~"
)

// replaceUnsupportedGlyphs replaces non-ASCII characters if t is limited to ASCII. It preserves the
// display width of text.
func (t Terminal) replaceUnsupportedGlyphs(text string) string {
	if !t.ASCIIOnly {
		return text
	}
	var out strings.Builder
	for _, r := range text {
		if r <= unicode.MaxASCII {
			out.WriteRune(r)
		} else if i := slices.Index([]rune(unicodeGlyphs), r); i >= 0 {
			out.WriteByte(asciiGlyphs[i])
		} else {
			out.WriteString(strings.Repeat("?", displayWidth(string(r))))
		}
	}
	return out.String()
}

// Wrap splits text into indented lines that fit the terminal, up to 120 columns. If t has no width,
// text is not wrapped, so that grep can match it.
func (t Terminal) Wrap(indent int, text string) (lines []string) {
	if t.Width > 0 {
		text = ansi.WrapWc(text, max(min(t.Width, 120)-indent, 8), "")
	}
	for line := range strings.Lines(text) {
		lines = append(lines, spaces(indent)+strings.TrimSuffix(line, "\n"))
	}
	return lines
}

// A style is a text colour or attribute, written as the parameter of an ANSI SGR escape sequence.
// Applying a style removes the styles that the text already has.
type style string

const (
	normal       style = ""
	bold         style = "1"
	dim          style = "2"
	reverseVideo style = "7"
	red          style = "31"
	amber        style = "33"
)

func (s style) render(text string) string {
	if s == normal || text == "" {
		return text
	}
	return "\x1b[" + string(s) + "m" + ansi.Strip(text) + "\x1b[m"
}

func displayWidth(text string) int { return ansi.StringWidthWc(text) }

func spaces(n int) string { return strings.Repeat(" ", max(n, 0)) }

func truncate(text string, width int) string { return ansi.TruncateWc(text, max(width, 0), "…") }

// truncateMiddle shortens name to width by removing its middle, because long names often differ
// only at the end.
func truncateMiddle(name string, width int) string {
	if displayWidth(name) <= width {
		return name
	}
	end := ansi.TruncateLeftWc(name, displayWidth(name)-width/2, "")
	return truncate(name, width-displayWidth(end)) + end
}

func alignLeft(text string, width int) string {
	text = truncate(text, width)
	return text + spaces(width-displayWidth(text))
}

func alignRight(text string, width int) string {
	text = truncate(text, width)
	return spaces(width-displayWidth(text)) + text
}

// justify returns a line of the given width with one text at its left end and the other at its
// right end. The texts are at least two columns apart, even if the line then exceeds the width.
func justify(left, right string, width int) string {
	return left + spaces(max(width-displayWidth(left)-displayWidth(right), 2)) + right
}

// renderBars draws values as a row of bars, in which fullScale is a bar of full height and NaN is a
// gap. If there are more values than columns, each bar shows the maximum of several values, so that
// a single peak stays visible.
func renderBars(values []float64, fullScale float64, width int, styleOf func(i int) style) string {
	var text strings.Builder
	steps, n := []rune(barGlyphs), min(len(values), width)
	for bar := range n {
		glyph, look := ' ', dim
		for i := bar * len(values) / n; i < (bar+1)*len(values)/n; i++ {
			if !math.IsNaN(values[i]) {
				share := min(max(values[i]/max(fullScale, 1e-9), 0), 1)
				glyph = max(glyph, steps[int(math.Round(share*float64(len(steps)-1)))])
			}
			if s := styleOf(i); s != normal {
				look = s
			}
		}
		text.WriteString(look.render(string(glyph)))
	}
	return text.String()
}

// fullBarValue returns the value of a full-height bar. Uniform values are drawn at about half
// height, so that adjacent rows do not touch.
func fullBarValue(values []float64) float64 {
	known := slices.DeleteFunc(slices.Clone(values), math.IsNaN)
	if len(known) == 0 {
		return 0
	}
	return max(slices.Max(known), 7.0/3*health.Median(known))
}

func formatNumber[N int | uint32 | uint64 | float64](n N) string {
	if n < 10 {
		return humanize.FtoaWithDigits(float64(n), 1)
	}
	return humanize.Comma(int64(math.Round(float64(n))))
}

func formatSize[N int64 | float64](bytes N) string { return humanize.IBytes(uint64(max(bytes, 0))) }

func formatPercent(share float64) string { return fmt.Sprintf("%.0f %%", 100*share) }

// formatDuration formats s, or returns "-" if s is zero.
func formatDuration(s health.Seconds) string {
	if s == 0 {
		return "-"
	}
	return s.String()
}

// formatMetric formats the value of series s in its unit, or returns "-" if metrics has no such
// value.
func formatMetric(metrics health.Metrics, s health.Series) string {
	value, known := metrics[s.Name]
	switch {
	case !known:
		return "-"
	case s.Unit == "seconds":
		return health.Seconds(value).String()
	case s.Unit == "share":
		return formatPercent(value)
	case strings.HasPrefix(s.Unit, "bytes"):
		return formatSize(value) + strings.TrimPrefix(s.Unit, "bytes")
	}
	return formatNumber(value) + s.Unit
}

// dimUnitSuffix dims the unit that follows the last digit of text.
func dimUnitSuffix(text string) string {
	end := strings.LastIndexAny(text, "0123456789") + 1
	return text[:end] + dim.render(text[end:])
}

// formatTimeOfDay formats t as a UTC time of day, and adds the date if t is at least 24 hours from
// now.
func formatTimeOfDay(t, now time.Time) string {
	if now.Sub(t).Abs() >= 24*time.Hour {
		return t.UTC().Format("2 Jan 15:04")
	}
	return t.UTC().Format("15:04")
}
