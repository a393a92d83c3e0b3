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
	narrow   = 50
	standard = 72
	wide     = 110
	widest   = 150
)

type codes = []health.Code

// A column describes a table column. Numeric columns have a positive width and are right-aligned.
// Text columns have a negative width and are left-aligned.
type column struct {
	head  string
	width int   // includes the gap before the column
	from  int   // the column is hidden on narrower terminals
	codes codes // problems with these codes colour the column's cells
}

// A table has a name column on the left, fixed-width columns, and a tail of bars or text that fills
// the remaining width.
type table struct {
	name    column
	columns []column
	tail    string
}

// A row holds the cells for one object, such as a stream or a broker.
type row struct {
	name  string
	cells []string
	// tail renders the last column in the given width. It may be nil.
	tail func(width int) string
	// matches reports whether a problem concerns this row's object.
	about func(*health.Problem) bool
}

const (
	maxNameWidth = 48
	minTailWidth = 8
	tailGap      = 3
)

// nameWidth returns the width of the name column. Long names take space from the tail.
func (m *model) nameWidth(t *table, rows []row) int {
	longest, left := t.name.width, m.Width
	for _, r := range rows {
		longest = max(longest, widthOf(health.Sanitize(r.name)))
	}
	for _, c := range t.columns {
		if m.Width >= c.from {
			left -= max(c.width, -c.width)
		}
	}
	if m.Width >= standard && t.tail != "" {
		left -= tailGap + minTailWidth
	}
	if m.once {
		return longest
	}
	return max(min(longest, left, maxNameWidth), 1)
}

// renderTable returns the header line and a line for each row.
func (m *model) draw(t *table, rows []row, nameWidth int) []string {
	line := func(r row) string {
		name := cutMiddle(health.Sanitize(r.name), nameWidth)
		text := alignLeft(m.colourFor(t.name.codes, r.about).of(name), nameWidth)
		for i, c := range t.columns {
			switch cell := health.Sanitize(r.cells[i]); {
			case m.Width < c.from:
			case c.width < 0:
				text += "  " + alignLeft(cutMiddle(cell, -c.width-2), -c.width-2)
			default:
				text += " " + alignRight(m.colourFor(c.codes, r.about).of(quietUnit(cell)), c.width-1)
			}
		}
		if left := m.Width - widthOf(text) - tailGap; r.tail != nil && (left >= minTailWidth || m.once) {
			text += spaces(tailGap) + r.tail(max(left, minTailWidth))
		}
		return text
	}
	head := row{name: t.name.head, tail: func(int) string { return t.tail }, about: anything}
	for _, c := range t.columns {
		head.cells = append(head.cells, c.head)
	}
	lines := []string{quiet.of(line(head))}
	for _, r := range rows {
		lines = append(lines, line(r))
	}
	return lines
}

func anything(*health.Problem) bool { return true }

func ofShard(p *health.Problem, stream health.StreamName, shard int) bool {
	return p.Shard != nil && int(*p.Shard) == shard && p.StreamName == stream
}

var lagging = codes{health.SubscriberLag, health.RetentionOverrun}

// The stream and broker tables use the same column widths, so that they line up in the overview.
var trafficColumns = []column{
	{"IN/S", 10, 0, nil}, {"OUT/S", 10, standard, nil}, {"ACK P99", 10, narrow, nil}, {"LAG", 12, 32, lagging},
	{"STORED", 9, standard, nil}, {"BYTES IN", 12, wide, nil},
}

// trafficCells returns the cells for trafficColumns, followed by more. Lag and stored size are
// shown as "?" if a shard has no leader to report them.
func (m *model) trafficCells(t health.Traffic, shards []health.Shard, more ...string) []string {
	behind, stored := duration(t.Lag), size(t.StoredBytes)
	unled := func(s health.Shard) bool { return s.Broker == "" }
	if m.status.Metrics["leaderless"] > 0 && slices.ContainsFunc(shards, unled) {
		behind, stored = "?", "?"
	}
	return append([]string{
		number(t.InRecordsPerSec), number(t.OutRecordsPerSec), duration(t.AckP99), behind, stored, size(t.InBytesPerSec) + "/s",
	}, more...)
}

var streamTable = table{
	name: column{head: "STREAM", width: 10, codes: codes{health.GroupStuck}}, tail: "BY SHARD",
	columns: slices.Concat(trafficColumns, []column{
		{"RETENTION", 13, wide, codes{health.RetentionOverrun}}, {"SHARDS", 12, widest, nil},
		{"SLOWEST SUBSCRIBER", -26, widest, nil},
	}),
}

func (m *model) streamRows() (rows []row) {
	for _, s := range m.status.Streams {
		kept := "unlimited"
		switch {
		case !s.Durable:
			kept = "in memory"
		case s.Retention > 0:
			kept = s.Retention.String()
		case s.RetentionBytes > 0:
			kept = size(s.RetentionBytes * int64(len(s.Shards)))
		}
		byShard := func(width int) string {
			rates := make([]float64, len(s.Shards))
			for i := range rates {
				rates[i] = s.Shards[i].InRecordsPerSec
			}
			hot := map[int]style{}
			for i := range m.status.Problems {
				if p := &m.status.Problems[i]; p.Code == health.ShardHot && p.StreamName == s.StreamName && p.Shard != nil {
					hot[int(*p.Shard)] = colourOf(p)
				}
			}
			return bars(rates, scaleOf(rates), width, func(i int) style { return hot[i] })
		}
		rows = append(rows, row{
			name: s.StreamName.String(), tail: byShard,
			cells: m.trafficCells(s.Traffic, s.Shards, kept, number(len(s.Shards)), s.SlowestSubscriber),
			about: func(p *health.Problem) bool { return p.StreamName == s.StreamName },
		})
	}
	return rows
}

var shardTable = table{
	name: column{head: "SHARD", width: 5, codes: codes{health.ShardHot}}, tail: "BROKER, HOTTEST KEYS",
	columns: slices.Concat(trafficColumns, []column{{"LANE", 6, wide, nil}, {"CORE", 6, wide, nil}}),
}

func (m *model) shardRows() (rows []row) {
	at := slices.IndexFunc(m.status.Streams, func(s health.Stream) bool { return s.StreamName == m.stream })
	if at < 0 {
		return nil
	}
	for i, s := range m.status.Streams[at].Shards {
		rows = append(rows, row{
			name: fmt.Sprint(i), cells: m.trafficCells(s.Traffic, []health.Shard{s}, fmt.Sprint(s.Lane), fmt.Sprint(s.Core)),
			tail:  func(int) string { return health.Sanitize(s.Broker + " " + keysText(s.Keys)) },
			about: func(p *health.Problem) bool { return ofShard(p, m.stream, i) },
		})
	}
	return rows
}

var subscriberTable = table{
	name: column{head: "SUBSCRIBER", width: 12, codes: codes{health.GroupStuck}},
	columns: []column{
		{"STREAM", -14, narrow, nil}, {"SHARD", 6, narrow, nil}, {"IN/S", 10, standard, nil},
		{"OUT/S", 10, standard, nil}, {"LAG", 12, 0, lagging}, {"RECORDS", 12, 80, nil},
		{"LOSS IN", 12, wide, codes{health.RetentionOverrun}}, {"DEAD", 8, widest, codes{health.GroupStuck}},
		{"STATE", -13, wide, nil}, {"BROKER", -16, widest, nil}, {"FROM", -23, widest, nil},
	},
}

func (m *model) subscriberRows() (rows []row) {
	for _, s := range m.status.Subscribers {
		rows = append(rows, row{
			name: s.DisplayName, cells: []string{
				s.StreamName.String(), fmt.Sprint(s.Shard), number(s.ArrivalRate), number(s.ReadRate), duration(s.Lag),
				number(s.LagRecords), duration(s.TimeToLoss), number(s.DeadLetters), s.State, s.Broker, cmp.Or(s.Peer, "group"),
			},
			// two clients can share a name, so also compare the address
			about: func(p *health.Problem) bool {
				return p.Subscriber == s.DisplayName && ofShard(p, s.StreamName, int(s.Shard)) &&
					strings.HasSuffix(p.Subject, s.Peer)
			},
		})
	}
	return rows
}

var filling = codes{health.DiskFull, health.DiskFilling}

var brokerTable = table{
	name: column{head: "BROKER", width: 10, codes: codes{
		health.NodeDown, health.DiskLost, health.DiskCorrupt, health.CoreStalled, health.CPUStarved,
	}},
	tail: "BY CORE",
	columns: []column{
		{"MEMORY", 10, standard, codes{health.MemoryFull}}, {"DISK", 10, 0, filling},
		{"SYNC P99", 10, narrow, codes{health.DiskSlow}}, {"CLOCK", 12, 32, codes{health.ClockSkew}},
		{"LEADERS", 9, standard, codes{health.LeaderFlapping}}, {"DISK FREE", 12, wide, filling},
		{"USUAL SYNC", 13, wide, nil}, {"UP", 12, widest, nil}, {"VERSION, ZONE", -26, widest, nil},
	},
}

func (m *model) brokerRows() (rows []row) {
	share := func(part, whole int64) string { return percent(float64(part) / float64(max(whole, 1))) }
	for _, b := range m.status.Brokers {
		offset := fmt.Sprintf("%+.1f ms", float64(b.ClockSkew)*1000)
		if max(b.ClockSkew, -b.ClockSkew) >= 1 {
			offset = b.ClockSkew.String()
		}
		r := row{name: b.Name, about: func(p *health.Problem) bool { return p.Broker == b.Name }, cells: []string{
			share(b.Memory.Bytes, b.Memory.BudgetBytes), share(b.Disk.Bytes-b.Disk.FreeBytes, b.Disk.Bytes),
			duration(b.Disk.SyncP99), offset, number(b.LedLanes), size(b.Disk.FreeBytes), duration(b.Disk.BaselineSync),
			duration(b.Uptime), b.Version + " " + b.Zone,
		}}
		if b.Version == "" { // the broker has not reported its status
			r.cells = slices.Repeat([]string{"-"}, len(r.cells))
		}
		r.tail = func(width int) string {
			switch {
			case b.UnreachableFor > 0:
				return "down " + b.UnreachableFor.String()
			case b.State != "active":
				return health.Sanitize(b.State)
			}
			return bars(b.CoreLoads, 1, width, func(i int) style {
				if b.CoreLoads[i] < slices.Max(b.CoreLoads) {
					return normal
				}
				return m.colourFor(codes{health.CoreHot}, r.about)
			})
		}
		rows = append(rows, r)
	}
	return rows
}

// seriesCodes maps the name of a metric series to the problem codes that colour it.
var seriesCodes = map[string]codes{
	"ack_p99": {health.DiskSlow, health.MemoryFull}, "lag": lagging, "sync_p99": {health.DiskSlow},
	"disk_free": filling, "busiest_core": {health.CoreHot}, "starved": {health.CPUStarved},
	"udp_drops": {health.UDPDrops}, "brokers": {health.NodeDown}, "leaderless": {health.NoQuorum},
}

var figureTable = table{
	name: column{head: "METRIC", width: 11}, tail: "15 MINUTES",
	columns: []column{
		{"VALUE", 12, 0, slices.Concat(slices.Collect(maps.Values(seriesCodes))...)}, {"BASELINE", 12, narrow, nil},
	},
}

func (m *model) figureRows() (rows []row) {
	for _, s := range health.AllSeries {
		rows = append(rows, row{
			name: s.Title, cells: []string{figure(m.status.Metrics, s), figure(m.status.Baseline, s)},
			tail:  func(width int) string { return m.sparkline(s.Name, width) },
			about: func(p *health.Problem) bool { return slices.Contains(seriesCodes[s.Name], p.Code) },
		})
	}
	return rows
}
