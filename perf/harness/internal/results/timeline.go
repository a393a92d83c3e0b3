package results

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"
)

// A Timeline holds values over time, for several charts. The zero value is empty.
type Timeline struct {
	lines []*timelineLine // in the order of their first values
}

type timelineLine struct {
	chart, name     string
	minutes, values []float64
}

// Add appends a value, which must not be negative, to a line of a chart. The names must not need quoting in CSV or XML.
func (t *Timeline) Add(chart, line string, at time.Duration, value float64) {
	i := slices.IndexFunc(t.lines, func(l *timelineLine) bool { return l.chart == chart && l.name == line })
	if i < 0 {
		i = len(t.lines)
		t.lines = append(t.lines, &timelineLine{chart: chart, name: line})
	}
	l := t.lines[i]
	l.minutes = append(l.minutes, at.Minutes())
	l.values = append(l.values, value)
}

// Save writes the values to path.csv and the charts to path.svg.
func (t *Timeline) Save(path string) error {
	table := []byte("chart,line,minute,value\n")
	for _, l := range t.lines {
		for i, value := range l.values {
			table = fmt.Appendf(table, "%s,%s,%.1f,%.5g\n", l.chart, l.name, l.minutes[i], value)
		}
	}
	return errors.Join(os.WriteFile(path+".csv", table, 0o644), os.WriteFile(path+".svg", []byte(t.draw()), 0o644))
}

// draw returns an SVG image with the charts in a grid.
func (t *Timeline) draw() string {
	const columns, cellWidth, cellHeight = 3, 400, 220
	var charts []string
	lines := map[string][]*timelineLine{}
	for _, l := range t.lines {
		if lines[l.chart] == nil {
			charts = append(charts, l.chart)
		}
		lines[l.chart] = append(lines[l.chart], l)
	}
	var image svg
	image.begin(columns*cellWidth, (len(charts)+columns-1)/columns*cellHeight)
	for i, chart := range charts {
		image.add(`<g transform="translate(%d %d)">`, i%columns*cellWidth, i/columns*cellHeight)
		drawOverTime(&image, lines[chart])
		image.add(`</g>`)
	}
	image.add(`</svg>`)
	return image.String()
}

// drawOverTime draws the lines of one chart, whose axes start at zero.
func drawOverTime(image *svg, lines []*timelineLine) {
	const left, width, bottom, height, gridSteps = 55, 320, 185, 145, 4
	colours := []string{"#d55e00", "#0072b2", "#009e73"} // from the Okabe-Ito palette
	maxMinutes, maxValue := 1.0, 1.0
	for _, l := range lines {
		maxMinutes = max(maxMinutes, slices.Max(l.minutes))
		maxValue = max(maxValue, slices.Max(l.values))
	}
	image.text(left, bottom-height-14, "start", lines[0].chart)
	for step := range gridSteps + 1 {
		share := float64(step) / gridSteps
		image.add(`<path d="M%d %.0fh%d" stroke="#ddd"/>`, left, bottom-share*height, width)
		image.text(left-6, bottom-share*height+4, "end", fmt.Sprintf("%.4g", share*maxValue))
		image.text(left+share*width, bottom+18, "middle", fmt.Sprintf("%.0f min", share*maxMinutes))
	}
	for i, l := range slices.Backward(lines) { // The first line is on top.
		var points strings.Builder
		for j, value := range l.values {
			fmt.Fprintf(&points, "%.0f,%.0f ", left+width*l.minutes[j]/maxMinutes, bottom-height*value/maxValue)
		}
		image.add(`<g fill="%s"><polyline points="%s" fill="none" stroke="%[1]s"/>`, colours[i%len(colours)], &points)
		if len(lines) > 1 {
			image.text(float64(left+width-14*(len(lines)-1-i)), bottom-height-14, "end", l.name)
		}
		image.add(`</g>`)
	}
}
