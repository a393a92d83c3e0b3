package results

import (
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
)

// The chart has two panels side by side. These are its dimensions in pixels.
const (
	panelWidth, chartHeight = 480, 440
	plotLeft, plotWidth     = 70, 380
	plotBottom, plotHeight  = 350, 280
)

// latencyTicks label the logarithmic axis. Latencies outside their range are drawn at the edge.
var latencyTicks = []string{"0.1 ms", "1 ms", "10 ms", "100 ms", "1 s", "10 s"}

// lineColours has one colour of the Okabe-Ito palette for each system.
var lineColours = map[string]string{
	"felix": "#009e73", "felix-nosync": "#000", "kafka": "#e69f00", "kafka-fsync": "#d55e00",
	"nats": "#56b4e9", "nats-fsync": "#0072b2",
}

// An svg is the text of an image.
type svg struct{ strings.Builder }

func (s *svg) begin(width, height int) {
	s.add(`<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 %d %d" font-family="sans-serif" font-size="13">`, width, height)
	s.add(`<rect width="100%%" height="100%%" fill="#fff"/>`)
}

func (s *svg) add(format string, args ...any) { fmt.Fprintf(s, format+"\n", args...) }

func (s *svg) text(x, y float64, anchor, content string) {
	s.add(`<text x="%.0f" y="%.0f" text-anchor="%s">%s</text>`, x, y, anchor, content)
}

// Chart returns an SVG image of delivery latency against offered load.
func (s Set) Chart() string {
	lines := map[string]Set{}
	maxRate := 1.0
	for _, r := range s.group("curve/") {
		if r.Delivery != nil {
			lines[r.System] = append(lines[r.System], r)
			maxRate = max(maxRate, r.Values[OfferedPerSec])
		}
	}
	var b svg
	add, text := b.add, b.text
	x := func(rate float64) float64 { return plotLeft + plotWidth*rate/maxRate }
	y := func(micros float64) float64 {
		return plotBottom - plotHeight*min(max(math.Log10(micros/100)/float64(len(latencyTicks)-1), 0), 1)
	}
	b.begin(2*panelWidth, chartHeight)
	text(10, 22, "start", "Time from when a record was due until its delivery. "+
		"A hollow point marks a run that did not reach its rate or is void.")
	systems := slices.Sorted(maps.Keys(lines))
	for panel, title := range []string{"Median", "99th percentile"} {
		add(`<g transform="translate(%d)">`, panel*panelWidth)
		text(x(maxRate/2), plotBottom-plotHeight-14, "middle", title)
		text(x(maxRate/2), plotBottom+40, "middle", "Offered load, thousands of 1 KiB records per second")
		for i, label := range latencyTicks {
			at := y(100 * math.Pow10(i))
			add(`<path d="M%d %.0fh%d" stroke="#ddd"/>`, plotLeft, at, plotWidth)
			text(plotLeft-8, at+4, "end", label)
		}
		for quarter := range 5 {
			rate := maxRate * float64(quarter) / 4
			text(x(rate), plotBottom+18, "middle", fmt.Sprintf("%.4g", rate/1e3))
		}
		for _, system := range systems {
			var points, circles string
			for _, r := range lines[system] {
				fill := lineColours[system]
				if r.Problem != "" {
					fill = "#fff"
				}
				cx, cy := x(r.Values[OfferedPerSec]), y([]float64{r.Delivery.P50, r.Delivery.P99}[panel])
				points += fmt.Sprintf("%.0f,%.0f ", cx, cy)
				circles += fmt.Sprintf(`<circle cx="%.0f" cy="%.0f" r="4" fill="%s"/>`, cx, cy, fill)
			}
			add(`<g stroke="%s" stroke-width="2"><polyline points="%s" fill="none"/>%s</g>`,
				lineColours[system], points, circles)
		}
		add(`</g>`)
	}
	for i, system := range systems {
		left := float64(plotLeft + 145*i)
		add(`<path d="M%.0f %dh20" stroke="%s" stroke-width="4"/>`, left, chartHeight-20, lineColours[system])
		text(left+26, chartHeight-16, "start", systemLabels[system])
	}
	add(`</svg>`)
	return b.String()
}
