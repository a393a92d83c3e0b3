package health

import (
	"cmp"
	"fmt"
	"slices"
)

// faults returns the texts of the broker's faults that have the rule's code, and whether any of
// them is critical.
func (c *evaluation) faults(b *Broker) (texts []string, critical bool) {
	for _, f := range b.Faults {
		if f.Code == c.kind.Code {
			texts = append(texts, f.Text)
			critical = critical || f.Critical
		}
	}
	return texts, critical
}

func checkDiskLost(c *evaluation) {
	for _, b := range c.Brokers {
		if texts, _ := c.faults(&b); texts != nil {
			c.raise(Problem{
				Broker:   b.Name,
				Text:     b.Name + " is running without the records of a lost lane",
				Evidence: texts,
				Impact:   "Readers of these records are notified that they are lost.",
				Advice:   "Inform the owners of the streams, then restart the broker without accept_lost_lane.",
				Command:  "felix stream ls",
			})
		}
		if b.DataLost && b.State != stateLeaving {
			c.raise(Problem{
				Broker: b.Name,
				Text:   b.Name + " has restarted without its data",
				Impact: "It holds no replica, and records that are published to it do not reach the cluster.",
				Advice: "If its disk is not mounted, mount it and restart the broker. Otherwise stop the broker, " +
					"run this command, and start it with --join felix.join and an empty data directory.",
				Command: "felix cluster remove " + shellQuote(b.Name) + " && felix cluster invite --auto --no-wait",
			})
		}
	}
}

func checkDiskCorrupt(c *evaluation, b *Broker) {
	texts, critical := c.faults(b)
	if texts == nil {
		return
	}
	p := Problem{
		Broker:   b.Name,
		Text:     "disk of " + b.Name + " has failed or holds corrupt records",
		Evidence: texts,
		Impact:   "Other replicas have the records, and the broker repairs its log from them.",
		Advice:   "Replace the disk if this happens again. This command waits until all replicas are in sync:",
		Command:  waitForStableCommand,
	}
	if critical {
		p.Severity = ActNow
		p.Impact = "The listed records or lanes are unavailable. All others are served."
		p.Advice = "Follow the instructions in the details. To list all corruption on " + b.Name +
			", stop the broker and run:"
		p.Command = "felix wal verify " + shellQuote(b.Disk.Path)
	}
	c.raise(p)
}

func checkDiskFull(c *evaluation, b *Broker) {
	d := &b.Disk
	if texts, _ := c.faults(b); !d.Full && texts == nil {
		return
	}
	p := Problem{
		Broker: b.Name,
		Text:   fmt.Sprintf("disk of %s is full, %s of %s are free", b.Name, formatBytes(d.FreeBytes), formatBytes(d.Bytes)),
		Impact: "Durable publishes that need this disk are rejected. No acknowledged record is lost.",
	}
	hasSpace := func(o *Broker) bool { return !o.Disk.Full }
	if len(c.Brokers) >= 3 && c.countOtherBrokers(b, hasSpace) == len(c.Brokers)-1 {
		p.Impact = "Its replicas are stalled, but the others continue. One more failure would stop durable publishes."
	}
	p.adviseFindOtherFiles(b)
	if d.FreeBytes > d.Bytes/3 {
		p.Advice = "If space was just freed, this clears within seconds. Otherwise check inodes and quotas on " + b.Name + "."
		p.Command = "df -i " + shellQuote(d.Path)
		c.raise(p)
		return
	}
	for _, u := range d.Largest {
		p.Evidence = append(p.Evidence,
			fmt.Sprintf("%s uses %s, its oldest record is %v old", u, formatBytes(u.Bytes), u.OldestAge))
	}
	// Suggest trimming only if streams use more than a tenth of the disk.
	if len(d.Largest) > 0 && float64(d.Bytes)/10 < max(b.Metrics["stored"], float64(d.Largest[0].Bytes)) {
		u := d.Largest[0]
		if u.OldestAge <= u.NewestAge { // the first record is unreadable or is the only record
			p.Advice = "Enlarge the disk, or trim this stream."
			p.Command = u.Command("stream info", "", u.Stream)
			c.raise(p)
			return
		}
		p.Advice = fmt.Sprintf("Enlarge the disk, or permanently delete the older half of the time range of %s, "+
			"which may be most of its records. Then set a retention limit on it.", u)
		// Use an absolute time. A relative age would delete more the later the command is run.
		before := c.ago((u.OldestAge + u.NewestAge) / 2).UTC().Format("2006-01-02T15:04:05.0Z")
		p.Command = u.Command("stream trim", " --before "+before, u.Stream)
	}
	c.raise(p)
}

// adviseFindOtherFiles sets the remediation for a disk that is filled by files other than streams.
func (p *Problem) adviseFindOtherFiles(b *Broker) {
	p.Advice = "Files other than streams use the space. Enlarge the disk, or find these files on " + b.Name + "."
	p.Command = `du -xah "$(stat -c %m ` + shellQuote(b.Disk.Path) + `)" | sort -h | tail`
}

// IsSlow reports whether the sync latency is above the threshold at which DiskSlow begins.
func (d *Disk) IsSlow() bool {
	return d.BaselineSync > 0 && d.SyncP99-d.LoadInducedSync > max(0.002, 5*d.BaselineSync)
}

func checkDiskSlow(c *evaluation, b *Broker) {
	d := &b.Disk
	stillSlow := d.SyncP99-d.LoadInducedSync > max(0.0015, 3*d.BaselineSync)
	if b.isDrained() || !d.Hung && !c.isActive(b.Name, d.IsSlow(), stillSlow) {
		return
	}
	p := Problem{
		Broker:   b.Name,
		Text:     fmt.Sprintf("disk of %s needs %v for a sync, usually %v", b.Name, d.SyncP99, d.BaselineSync),
		Impact:   "Every durable ack from this broker is delayed. Nothing is lost.",
		Advice:   "Stop other writers to that disk. To list the processes that have written most, run on " + b.Name + ":",
		Command:  "grep -s ^write_bytes /proc/[0-9]*/io | sort -nk2 | tail",
		Evidence: []string{fmt.Sprintf("the broker writes %s/s to %s", formatBytes(b.Metrics["disk_written"]), d.Path)},
	}
	if d.Hung {
		p.Severity = ActNow
		p.Text = "disk of " + b.Name + " does not respond"
	}
	if c.canDrain(b) {
		p.Impact = fmt.Sprintf("Acks are delayed on the lanes that it leads (%d now). Nothing is lost.", b.LedLanes)
		p.adviseDrain(b)
	}
	c.raise(p)
}

// Forecast sets GrowthBytesPerSec, FullIn and FastestGrowing. It assumes that each stream grows at
// its current rate until it reaches its retention limit, and that other files grow without limit at
// otherBytesPerSec. It may reorder and retain growing.
func (d *Disk) Forecast(growing []StreamUsage, otherBytesPerSec float64) {
	streamGrowth := func(u StreamUsage, within Seconds) float64 {
		return min(u.GrowthBytesPerSec*float64(within), u.HeadroomBytes)
	}
	totalGrowth := func(within Seconds) (bytes float64) {
		for _, u := range growing {
			bytes += streamGrowth(u, within)
		}
		return bytes + otherBytesPerSec*float64(within)
	}
	d.GrowthBytesPerSec = totalGrowth(1)

	// Bisect for the time at which the free space runs out.
	early, late := Seconds(0), 7*day
	if totalGrowth(late) <= float64(d.FreeBytes) {
		return
	}
	for late-early > 1 {
		middle := (early + late) / 2
		if totalGrowth(middle) > float64(d.FreeBytes) {
			late = middle
		} else {
			early = middle
		}
	}
	d.FullIn = late

	slices.SortFunc(growing, func(a, b StreamUsage) int {
		return cmp.Compare(streamGrowth(b, late), streamGrowth(a, late))
	})
	// Name streams only if they cause more than half of the growth.
	if 2*otherBytesPerSec*float64(late) < totalGrowth(late) {
		d.FastestGrowing = growing[:min(len(growing), 3)]
	}
}

func checkDiskFilling(c *evaluation, b *Broker) {
	d := &b.Disk
	if d.Full || d.FullIn == 0 || !c.isActive(b.Name, d.FullIn < day, d.FullIn < 36*hour) {
		return
	}
	p := Problem{
		Broker: b.Name,
		Text:   fmt.Sprintf("disk of %s is full in %v", b.Name, d.FullIn),
		Impact: fmt.Sprintf("%s are free, and usage grows by %s/s. Publishes will be rejected from %s.",
			formatBytes(d.FreeBytes), formatBytes(d.GrowthBytesPerSec), formatTime(c.Time, d.FullIn)),
	}
	p.adviseFindOtherFiles(b)
	for _, u := range d.FastestGrowing {
		p.Evidence = append(p.Evidence,
			fmt.Sprintf("%s uses %s and grows by %s/s", u, formatBytes(u.Bytes), formatBytes(u.GrowthBytesPerSec)))
	}
	isLargest := func(u StreamUsage) bool { return u.StreamName == d.Largest[0].StreamName }
	if len(d.Largest) > 0 && !slices.ContainsFunc(d.FastestGrowing, isLargest) {
		u := d.Largest[0]
		p.Evidence = append(p.Evidence,
			fmt.Sprintf("the largest stream is %s, %s; trimming it also frees space", u, formatBytes(u.Bytes)))
	}
	if len(d.FastestGrowing) > 0 {
		c.adviseRetention(&p, d, d.FastestGrowing[0])
	}
	c.raise(p)
}

// adviseRetention sets the remediation of p to a retention limit for the stream u. The limit
// deletes nothing now and lets the stream use its share of half the free space.
func (c *evaluation) adviseRetention(p *Problem, d *Disk, u StreamUsage) {
	maxAge := Seconds(float64(u.Bytes)/u.GrowthBytesPerSec + float64(d.FreeBytes)/2/d.GrowthBytesPerSec)
	p.Advice = fmt.Sprintf("Enlarge the disk, or delete records of %s once they are older than %s.", u, maxAge.flagValue())
	p.Command = u.Command("stream set", " --retention "+maxAge.flagValue(), u.Stream)

	// After a quiet year, an age limit that suits a burst would delete that year immediately.
	// Unless all records are known to be recent, suggest a size limit instead.
	isRecent := func(o StreamUsage) bool {
		return o.StreamName == u.StreamName && o.OldestAge > 0 && o.OldestAge < maxAge/2
	}
	if !slices.ContainsFunc(d.Largest, isRecent) {
		allowance := int64(float64(d.FreeBytes) / 2 * min(u.GrowthBytesPerSec/d.GrowthBytesPerSec, 1))
		shardBytes := u.ShardBytes + allowance/int64(max(u.Shards, 1))
		mib := shardBytes>>20 + 1
		p.Advice = fmt.Sprintf("Enlarge the disk, or delete the oldest records of %s once a shard exceeds %s.",
			u, formatBytes(mib<<20))
		p.Command = u.Command("stream set", fmt.Sprintf(" --retention-bytes %dMiB", mib), u.Stream)
	}

	isLagging := func(s Stream) bool { return s.StreamName == u.StreamName && s.Lag >= minute }
	if i := slices.IndexFunc(c.Streams, isLagging); i >= 0 {
		p.Advice += fmt.Sprintf(" Note that %s is %v behind on this stream and would miss deleted records.",
			c.Streams[i].SlowestSubscriber, c.Streams[i].Lag)
	}
}
