package top

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"felix/broker/health"
)

// Terminal widths at which additional columns appear.
const (
	narrowTerminalWidth   = 50
	standardTerminalWidth = 72
	wideTerminalWidth     = 110
	widestTerminalWidth   = 150
	storageTerminalWidth  = 172 // fits the broker table with all parts of the disk
)

type problemCodes = []health.Code

// A column describes a table column. Numeric columns have a positive width and are right-aligned.
// Text columns have a negative width and are left-aligned.
type column struct {
	header           string
	width            int          // includes the gap before the column
	minTerminalWidth int          // the column is hidden on narrower terminals
	highlightCodes   problemCodes // problems with these codes colour the column's cells
}

// A table describes the layout of a table: a name column on the left, fixed-width columns, and a
// last column of bars or text that fills the remaining width.
type table struct {
	nameColumn       column
	columns          []column
	lastColumnHeader string
}

// A row holds the cells for one object, such as a stream or a broker.
type row struct {
	name  string
	cells []string
	// renderLastColumn renders the last column in the given width. It may be nil.
	renderLastColumn func(width int) string
	// matchesProblem reports whether a problem concerns this row's object.
	matchesProblem func(*health.Problem) bool
}

const (
	maxNameColumnWidth = 48
	minLastColumnWidth = 8
	lastColumnGap      = 3
)

// nameColumnWidth returns the width of a table's name column. Long names widen it at the expense of
// the last column.
func (m *model) nameColumnWidth(t *table, rows []row) int {
	longest, left := t.nameColumn.width, m.Width
	for _, r := range rows {
		longest = max(longest, displayWidth(health.Sanitize(r.name)))
	}
	for _, c := range t.columns {
		if m.Width >= c.minTerminalWidth {
			left -= max(c.width, -c.width)
		}
	}
	if m.Width >= standardTerminalWidth && t.lastColumnHeader != "" {
		left -= lastColumnGap + minLastColumnWidth
	}
	if m.printOnce {
		return longest
	}
	return max(min(longest, left, maxNameColumnWidth), 1)
}

// renderTable returns the header line and a line for each row.
func (m *model) renderTable(t *table, rows []row, nameWidth int) []string {
	line := func(r row) string {
		name := truncateMiddle(health.Sanitize(r.name), nameWidth)
		text := alignLeft(m.worstProblemColour(t.nameColumn.highlightCodes, r.matchesProblem).render(name), nameWidth)
		for i, c := range t.columns {
			switch cell := health.Sanitize(r.cells[i]); {
			case m.Width < c.minTerminalWidth:
			case c.width < 0:
				text += "  " + alignLeft(truncateMiddle(cell, -c.width-2), -c.width-2)
			default:
				colour := m.worstProblemColour(c.highlightCodes, r.matchesProblem)
				text += " " + alignRight(colour.render(dimUnitSuffix(cell)), c.width-1)
			}
		}
		left := m.Width - displayWidth(text) - lastColumnGap
		if r.renderLastColumn != nil && (left >= minLastColumnWidth || m.printOnce) {
			text += spaces(lastColumnGap) + r.renderLastColumn(max(left, minLastColumnWidth))
		}
		return text
	}
	head := row{
		name:             t.nameColumn.header,
		renderLastColumn: func(int) string { return t.lastColumnHeader },
		matchesProblem:   matchAnyProblem,
	}
	for _, c := range t.columns {
		head.cells = append(head.cells, c.header)
	}
	lines := []string{dim.render(line(head))}
	for _, r := range rows {
		lines = append(lines, line(r))
	}
	return lines
}

func matchAnyProblem(*health.Problem) bool { return true }

func concernsShard(p *health.Problem, stream health.StreamName, shard int) bool {
	return p.Shard != nil && int(*p.Shard) == shard && p.StreamName == stream
}

var lagProblemCodes = problemCodes{health.SubscriberLag, health.RetentionOverrun}

// trafficColumns are the columns that the stream and shard tables share. The broker table uses the
// same widths, so that the tables line up in the overview.
var trafficColumns = []column{
	{"IN/S", 10, 0, nil}, {"OUT/S", 10, standardTerminalWidth, nil},
	{"ACK P99", 10, narrowTerminalWidth, nil}, {"LAG", 12, 32, lagProblemCodes},
	{"STORED", 9, standardTerminalWidth, nil}, {"BYTES IN", 12, wideTerminalWidth, nil},
}

// trafficCells returns the cells for trafficColumns, followed by any additional cells that the
// caller passes. Lag and stored size are shown as "?" if a shard has no leader to report them.
func (m *model) trafficCells(t health.Traffic, shards []health.Shard, more ...string) []string {
	lag, stored := formatDuration(t.Lag), formatSize(t.StoredBytes)
	leaderless := func(s health.Shard) bool { return s.Broker == "" }
	if m.status.Metrics["leaderless"] > 0 && slices.ContainsFunc(shards, leaderless) {
		lag, stored = "?", "?"
	}
	return append([]string{
		formatNumber(t.InRecordsPerSec), formatNumber(t.OutRecordsPerSec), formatDuration(t.AckP99),
		lag, stored, formatSize(t.InBytesPerSec) + "/s",
	}, more...)
}

var streamTable = table{
	nameColumn:       column{header: "STREAM", width: 10, highlightCodes: groupProblemCodes},
	lastColumnHeader: "BY SHARD",
	columns: slices.Concat(trafficColumns, []column{
		{"RETENTION", 13, wideTerminalWidth, problemCodes{health.RetentionOverrun}}, {"SHARDS", 12, widestTerminalWidth, nil},
		{"SLOWEST SUBSCRIBER", -26, widestTerminalWidth, nil},
	}),
}

func (m *model) streamRows() (rows []row) {
	for _, s := range m.status.Streams {
		retention := "unlimited"
		switch {
		case !s.Durable:
			retention = "in memory"
		case s.CleanupPolicy == "compact":
			retention = "compacted"
		case s.Retention > 0:
			retention = s.Retention.String()
		case s.RetentionBytes > 0:
			retention = formatSize(s.RetentionBytes * int64(len(s.Shards)))
		}
		byShard := func(width int) string {
			rates := make([]float64, len(s.Shards))
			for i := range rates {
				rates[i] = s.Shards[i].InRecordsPerSec
			}
			hot := map[int]style{}
			for i := range m.status.Problems {
				if p := &m.status.Problems[i]; p.Code == health.ShardHot && p.StreamName == s.StreamName && p.Shard != nil {
					hot[int(*p.Shard)] = severityColour(p)
				}
			}
			return renderBars(rates, fullBarValue(rates), width, func(i int) style { return hot[i] })
		}
		rows = append(rows, row{
			name: s.StreamName.String(), renderLastColumn: byShard,
			cells:          m.trafficCells(s.Traffic, s.Shards, retention, formatNumber(len(s.Shards)), s.SlowestSubscriber),
			matchesProblem: func(p *health.Problem) bool { return p.StreamName == s.StreamName },
		})
	}
	return rows
}

var shardTable = table{
	nameColumn:       column{header: "SHARD", width: 5, highlightCodes: problemCodes{health.ShardHot}},
	lastColumnHeader: "BROKER, HOTTEST KEYS",
	columns: slices.Concat(trafficColumns, []column{
		{"LANE", 6, wideTerminalWidth, nil}, {"CORE", 6, wideTerminalWidth, nil},
	}),
}

func (m *model) shardRows() (rows []row) {
	at := slices.IndexFunc(m.status.Streams, func(s health.Stream) bool { return s.StreamName == m.openedStream })
	if at < 0 {
		return nil
	}
	for i, s := range m.status.Streams[at].Shards {
		rows = append(rows, row{
			name: fmt.Sprint(i), cells: m.trafficCells(s.Traffic, []health.Shard{s}, fmt.Sprint(s.Lane), fmt.Sprint(s.Core)),
			renderLastColumn: func(int) string { return health.Sanitize(s.Broker + " " + formatHotKeys(s.HotKeys)) },
			matchesProblem:   func(p *health.Problem) bool { return concernsShard(p, m.openedStream, i) },
		})
	}
	return rows
}

var subscriberTable = table{
	nameColumn: column{header: "SUBSCRIBER", width: 12, highlightCodes: groupProblemCodes},
	columns: []column{
		{"STREAM", -14, narrowTerminalWidth, nil}, {"SHARD", 6, narrowTerminalWidth, nil},
		{"IN/S", 10, standardTerminalWidth, nil},
		{"OUT/S", 10, standardTerminalWidth, nil}, {"LAG", 12, 0, lagProblemCodes}, {"RECORDS", 12, 80, nil},
		{"LOSS IN", 12, wideTerminalWidth, problemCodes{health.RetentionOverrun}},
		{"DEAD", 8, widestTerminalWidth, problemCodes{health.GroupStuck}},
		{"STATE", -13, wideTerminalWidth, nil}, {"BROKER", -16, widestTerminalWidth, nil},
		{"FROM", -23, widestTerminalWidth, nil},
	},
}

func (m *model) subscriberRows() (rows []row) {
	for _, s := range m.status.Subscribers {
		shard := fmt.Sprint(s.Shard)
		if s.IsGroup {
			shard = "all"
		}
		from := cmp.Or(s.ClientAddr, "group")
		if _, isNamed := s.SubscriptionName(); isNamed {
			from = "stored position"
		} else if s.IsKafkaGroup() {
			from = "Kafka group"
		}
		rows = append(rows, row{
			name: s.DisplayName, cells: []string{
				s.StreamName.String(), shard, formatNumber(s.PublishedRecordsPerSec),
				formatNumber(s.ReadRecordsPerSec), formatDuration(s.Lag),
				formatNumber(s.LagRecords), formatDuration(s.TimeToRetentionLoss), formatNumber(s.DeadLetters),
				s.State, s.Broker, from,
			},
			matchesProblem: func(p *health.Problem) bool { return concernsSubscriber(p, &s) },
		})
	}
	return rows
}

func concernsSubscriber(p *health.Problem, s *health.Subscriber) bool {
	if p.Subscriber != s.DisplayName || p.StreamName != s.StreamName {
		return false
	}
	// Two clients can share a name, so also compare the address.
	return s.IsGroup || concernsShard(p, s.StreamName, int(s.Shard)) && strings.HasSuffix(p.Subject, s.ClientAddr)
}

var groupProblemCodes = problemCodes{health.GroupStuck, health.KeyBlocked, health.BacklogFull}

var groupTable = table{
	nameColumn: column{header: "GROUP", width: 10, highlightCodes: groupProblemCodes},
	columns: []column{
		{"STREAM", -14, narrowTerminalWidth, nil}, {"MEMBERS", 8, narrowTerminalWidth, nil},
		{"LAG", 12, 0, lagProblemCodes}, {"RECORDS", 10, standardTerminalWidth, nil}, {"IN FLIGHT", 10, 80, nil},
		{"DELAYED", 11, wideTerminalWidth, problemCodes{health.BacklogFull}},
		{"BLOCKED", 10, wideTerminalWidth, problemCodes{health.KeyBlocked, health.BacklogFull}},
		{"DEAD", 7, standardTerminalWidth, problemCodes{health.GroupStuck, health.KeyBlocked}},
		{"ORDERING", -11, wideTerminalWidth, nil},
		{"IN/S", 10, widestTerminalWidth, nil}, {"OUT/S", 10, widestTerminalWidth, nil},
	},
}

func (m *model) groupRows() (rows []row) {
	for _, s := range m.status.Subscribers {
		if _, isNamed := s.SubscriptionName(); !s.IsGroup || isNamed {
			continue // the rows of another page are shown until the response for this page arrives
		}
		formatQueueCount := formatNumber[uint64]
		if s.IsKafkaGroup() { // it has neither leases nor dead letters
			formatQueueCount = func(uint64) string { return "-" }
		}
		rows = append(rows, row{
			name: s.DisplayName, cells: []string{
				s.StreamName.String(), formatNumber(s.Members), formatDuration(s.Lag), formatNumber(s.LagRecords),
				formatQueueCount(s.InFlight), formatQueueCount(s.Delayed), formatQueueCount(s.KeyBlocked),
				formatQueueCount(s.DeadLetters), cmp.Or(s.Ordering, "none"),
				formatNumber(s.PublishedRecordsPerSec), formatNumber(s.ReadRecordsPerSec),
			},
			matchesProblem: func(p *health.Problem) bool { return concernsSubscriber(p, &s) },
		})
	}
	return rows
}

var diskSpaceProblemCodes = problemCodes{health.DiskFull, health.DiskFilling}

var brokerTable = table{
	nameColumn: column{header: "BROKER", width: 10, highlightCodes: problemCodes{
		health.NodeDown, health.DiskLost, health.DiskCorrupt, health.CoreStalled, health.CPUStarved,
	}},
	lastColumnHeader: "BY CORE",
	columns: []column{
		{"MEMORY", 10, standardTerminalWidth, problemCodes{health.MemoryFull}}, {"DISK", 10, 0, diskSpaceProblemCodes},
		{"SYNC P99", 10, narrowTerminalWidth, problemCodes{health.DiskSlow}}, {"CLOCK", 12, 32, problemCodes{health.ClockSkew}},
		{"LEADERS", 9, standardTerminalWidth, problemCodes{health.LeaderFlapping}},
		{"DISK FREE", 12, wideTerminalWidth, diskSpaceProblemCodes},
		{"LIVE", 12, storageTerminalWidth, nil}, {"RECLAIMABLE", 13, wideTerminalWidth, nil},
		{"RESERVED", 12, storageTerminalWidth, nil},
		{"USUAL SYNC", 13, wideTerminalWidth, nil}, {"UP", 12, widestTerminalWidth, nil},
		{"VERSION, ZONE", -26, widestTerminalWidth, nil},
	},
}

func (m *model) brokerRows() (rows []row) {
	share := func(part, total int64) string { return formatPercent(float64(part) / float64(max(total, 1))) }
	for _, b := range m.status.Brokers {
		offset := fmt.Sprintf("%+.1f ms", float64(b.ClockSkew)*1000)
		if max(b.ClockSkew, -b.ClockSkew) >= 1 {
			offset = b.ClockSkew.String()
		}
		r := row{name: b.Name, matchesProblem: func(p *health.Problem) bool { return p.Broker == b.Name }, cells: []string{
			share(b.Memory.UsedBytes, b.Memory.BudgetBytes), share(b.Disk.CapacityBytes-b.Disk.FreeBytes, b.Disk.CapacityBytes),
			formatDuration(b.Disk.SyncP99), offset, formatNumber(b.LeaderLaneCount),
			formatSize(b.Disk.FreeBytes), formatSize(b.Disk.LiveBytes), formatSize(b.Disk.ReclaimableBytes),
			formatSize(b.Disk.ReservedBytes), formatDuration(b.Disk.BaselineSyncLatency),
			formatDuration(b.Uptime), b.Version + " " + b.Zone,
		}}
		if b.Version == "" { // the broker has not reported its status
			r.cells = slices.Repeat([]string{"-"}, len(r.cells))
		}
		r.renderLastColumn = func(width int) string {
			switch {
			case b.UnreachableFor > 0:
				return "down " + b.UnreachableFor.String()
			case b.State != "active":
				return health.Sanitize(b.State)
			}
			return renderBars(b.CoreLoads, 1, width, func(i int) style {
				if b.CoreLoads[i] < slices.Max(b.CoreLoads) {
					return normal
				}
				return m.worstProblemColour(problemCodes{health.CoreHot}, r.matchesProblem)
			})
		}
		rows = append(rows, r)
	}
	return rows
}

// problemCodesByMetric maps the name of a metric series to the problem codes that colour it.
var problemCodesByMetric = map[string]problemCodes{
	"ack_p99": {health.DiskSlow, health.MemoryFull}, "lag": lagProblemCodes, "sync_p99": {health.DiskSlow},
	"disk_free": diskSpaceProblemCodes, "busiest_core": {health.CoreHot}, "starved": {health.CPUStarved},
	"udp_drops": {health.UDPDrops}, "brokers": {health.NodeDown}, "leaderless": {health.NoQuorum},
}

var metricTable = table{
	nameColumn: column{header: "METRIC", width: 11}, lastColumnHeader: "15 MINUTES",
	columns: []column{
		{"VALUE", 12, 0, slices.Concat(slices.Collect(maps.Values(problemCodesByMetric))...)},
		{"BASELINE", 12, narrowTerminalWidth, nil},
	},
}

func (m *model) metricRows() (rows []row) {
	for _, s := range health.AllSeries {
		rows = append(rows, row{
			name: s.Title, cells: []string{formatMetric(m.status.Metrics, s), formatMetric(m.status.BaselineMetrics, s)},
			renderLastColumn: func(width int) string { return m.renderSparkline(s.Name, width) },
			matchesProblem:   func(p *health.Problem) bool { return slices.Contains(problemCodesByMetric[s.Name], p.Code) },
		})
	}
	return rows
}
