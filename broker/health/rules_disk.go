package health

import (
	"cmp"
	"fmt"
	"slices"
)

// matchingFaults returns the texts of the broker's faults that have the rule's code, and whether any of
// them is critical.
func (c *ruleEvaluation) matchingFaults(b *Broker) (texts []string, critical bool) {
	for _, f := range b.Faults {
		if f.Code == c.problemKind.Code {
			texts = append(texts, f.Text)
			critical = critical || f.Critical
		}
	}
	return texts, critical
}

func checkDiskLost(c *ruleEvaluation) {
	for _, b := range c.Brokers {
		if texts, _ := c.matchingFaults(&b); texts != nil {
			c.raise(Problem{
				Broker:           b.Name,
				Description:      b.Name + " is running without the records of a lost lane",
				Evidence:         texts,
				Impact:           "Readers of these records are notified that they are lost.",
				Advice:           "Inform the owners of the streams, then restart the broker without accept_lost_lane.",
				SuggestedCommand: "felix stream ls",
			})
		}
		if b.DataLost && b.State != stateLeaving {
			c.raise(Problem{
				Broker:      b.Name,
				Description: b.Name + " has restarted without its data",
				Impact:      "It holds no replica, and records that are published to it do not reach the cluster.",
				Advice: "If its disk is not mounted, mount it and restart the broker. Otherwise stop the broker and " +
					"move its data directory away. Run this command on another broker, and start the broker with " +
					"--join felix.join --node-name " + b.Name + ".",
				SuggestedCommand: "felix cluster invite --auto --no-wait",
			})
		}
	}
}

func checkDiskCorrupt(c *ruleEvaluation, b *Broker) {
	texts, critical := c.matchingFaults(b)
	if texts == nil {
		return
	}
	p := Problem{
		Broker:           b.Name,
		Description:      "disk of " + b.Name + " has failed or holds corrupt records",
		Evidence:         texts,
		Impact:           "Other replicas have the records, and the broker repairs its log from them.",
		Advice:           "Replace the disk if this happens again. This command waits until all replicas are in sync:",
		SuggestedCommand: waitForStableCommand,
	}
	if critical {
		p.Severity = SeverityActNow
		p.Impact = "The listed records or lanes are unavailable. All others are served."
		p.Advice = "Follow the instructions in the details. To list all corruption on " + b.Name +
			", stop the broker and run:"
		p.SuggestedCommand = "felix wal verify " + shellQuote(b.Disk.Path)
	}
	c.raise(p)
}

func checkDiskFull(c *ruleEvaluation, b *Broker) {
	d := &b.Disk
	if texts, _ := c.matchingFaults(b); !d.Full && texts == nil {
		return
	}
	p := Problem{
		Broker: b.Name,
		Description: fmt.Sprintf("disk of %s is full, %s of %s are free", b.Name,
			formatBytes(d.FreeBytes), formatBytes(d.CapacityBytes)),
		Impact: "Durable publishes that need this disk are rejected. No acknowledged record is lost.",
	}
	hasSpace := func(o *Broker) bool { return !o.Disk.Full }
	if len(c.Brokers) >= 3 && c.countOtherBrokers(b, hasSpace) == len(c.Brokers)-1 {
		p.Impact = "Its replicas are stalled, but the others continue."
		if !c.toleratesAnotherFailure() {
			p.Impact += " One more failure would stop durable publishes."
		}
	}
	if d.IsHeadroomUsedUp {
		p.Impact += " Consumer groups on this disk cannot continue either, because their headroom is used up."
	}
	ownBytes := d.logBytes()
	if len(d.LargestStreams) > 0 {
		ownBytes = max(ownBytes, d.LargestStreams[0].Bytes) // the two are sampled at different times
	}
	isMostlyOther := d.otherBytes() > 2*ownBytes
	if isMostlyOther {
		p.Description += fmt.Sprintf(", and files outside felix's log use %s", formatBytes(d.otherBytes()))
	}
	p.Evidence = []string{d.DescribeUsage()}
	var overrun *Stream // the largest stream whose limits are suspended
	for _, u := range d.LargestStreams {
		if s := c.findStream(u.StreamName); overrun == nil && s.Overrun.Bytes > d.otherBytes()/4 {
			overrun = s
		}
		p.Evidence = append(p.Evidence,
			fmt.Sprintf("%s uses %s, its oldest record is %v old", u, formatBytes(u.Bytes), u.OldestRecordAge))
	}
	// Trimming is suggested only if streams use more than a tenth of the disk.
	streamsAreLarge := len(d.LargestStreams) > 0 &&
		float64(d.CapacityBytes)/10 < max(b.Metrics["stored"], float64(d.LargestStreams[0].Bytes))
	switch {
	case overrun != nil:
		p.adviseEndOfHold(overrun)
	case d.FreeBytes > d.CapacityBytes/3:
		p.Advice = "If space was just freed, this clears within seconds. Otherwise check inodes and quotas on " + b.Name + "."
		p.SuggestedCommand = "df -i " + shellQuote(d.Path)
	case isMostlyOther && (d.IsHeadroomUsedUp || d.ReclaimableBytes <= d.CapacityBytes/10): // rather than a trim
		p.adviseFindOtherFiles(b, "use most of the space")
	case d.ReclaimableBytes > d.CapacityBytes/10: // this remedy deletes nothing, so it comes first
		p.Advice = fmt.Sprintf("Defragmentation is freeing %s of deleted data, and publishes resume by themselves. "+
			"To free all of it now and follow the progress, run:", formatBytes(d.ReclaimableBytes))
		p.SuggestedCommand = "felix storage purge"
	case streamsAreLarge && c.findStream(d.LargestStreams[0].StreamName).OpenTransaction.protects(d.LargestStreams[0]):
		p.adviseEndOfTransaction(c.findStream(d.LargestStreams[0].StreamName))
		p.Advice = fmt.Sprintf("Enlarge the disk. Neither a trim nor compaction can shrink %s while it has an open "+
			"transaction. %s", d.LargestStreams[0], p.Advice)
	case streamsAreLarge && b.isRetentionPaused():
		p.adviseResumingRetention("Enlarge the disk, trim or delete streams")
	case streamsAreLarge && d.LargestStreams[0].IsCompacted:
		p.adviseCompaction(d.LargestStreams[0])
	case streamsAreLarge:
		c.adviseTrim(&p, d.LargestStreams[0])
	case d.otherBytes() > d.logBytes():
		p.adviseFindOtherFiles(b, "use most of the space")
	case d.ReservedBytes > d.LiveBytes:
		p.Advice = "The disk is too small for the space that each lane reserves. Enlarge it, or lower " +
			"segment_bytes on " + b.Name + " and restart the broker."
		p.SuggestedCommand = "felix storage status"
	default:
		p.Advice = "Live data uses the space. Enlarge the disk, or delete streams, cache values or dead letters."
		p.SuggestedCommand = "felix storage status"
	}
	c.raise(p)
}

// adviseTrim sets the advice and command of p to suggest trimming the stream u.
func (c *ruleEvaluation) adviseTrim(p *Problem, u StreamUsage) {
	if c.adviseObjectStore(p, u) {
		return
	}
	if u.OldestRecordAge <= u.NewestRecordAge { // the first record is unreadable or is the only record
		p.Advice = "Enlarge the disk, or trim this stream."
		p.SuggestedCommand = u.formatCLICommand("stream show", "", u.Stream)
		return
	}
	p.Advice = fmt.Sprintf("Enlarge the disk, or permanently delete the older half of the time range of %s, "+
		"which may be most of its records. Then set a retention limit on it.", u)
	// Use an absolute time. A relative age would delete more the later the command is run.
	before := c.timeAgo((u.OldestRecordAge + u.NewestRecordAge) / 2).UTC().Format("2006-01-02T15:04:05.0Z")
	p.SuggestedCommand = u.formatCLICommand("stream trim", " --before "+before, u.Stream)
}

// adviseFindOtherFiles sets the problem's advice and command. They tell the operator to look for
// large files outside the lanes on the disk of broker b. finding says what these files do.
func (p *Problem) adviseFindOtherFiles(b *Broker, finding string) {
	p.Advice = "Files outside felix's log " + finding + ". Enlarge the disk, or find these files on " + b.Name + "."
	p.SuggestedCommand = `du -xah "$(stat -c %m ` + shellQuote(b.Disk.Path) + `)" | sort -h | tail`
}

// logBytes returns the size of all files of the broker's lanes.
func (d *Disk) logBytes() int64 { return d.LiveBytes + d.ReclaimableBytes + d.ReservedBytes }

// otherBytes returns the used space that does not belong to the broker's lanes.
func (d *Disk) otherBytes() int64 { return max(d.CapacityBytes-d.FreeBytes-d.logBytes(), 0) }

// DescribeUsage returns a line that divides the disk's capacity by use.
func (d *Disk) DescribeUsage() string {
	return fmt.Sprintf("%s live, %s reclaimable, %s reserved, %s in other files, %s free",
		formatBytes(d.LiveBytes), formatBytes(d.ReclaimableBytes), formatBytes(d.ReservedBytes),
		formatBytes(d.otherBytes()), formatBytes(d.FreeBytes))
}

// availableBytes returns the space that new data can use. It includes the reclaimable and the droppable bytes,
// because the broker frees them as the disk fills.
func (d *Disk) availableBytes() int64 { return d.FreeBytes + d.ReclaimableBytes + d.DroppableBytes }

// IsSlow reports whether the disk's sync latency is high enough to raise a DiskSlow problem.
func (d *Disk) IsSlow() bool {
	return d.BaselineSyncLatency > 0 && d.SyncP99-d.SyncLatencyFromLoad > max(0.002, 5*d.BaselineSyncLatency)
}

func checkDiskSlow(c *ruleEvaluation, b *Broker) {
	d := &b.Disk
	stillSlow := d.SyncP99-d.SyncLatencyFromLoad > max(0.0015, 3*d.BaselineSyncLatency)
	if b.isDrained() || !d.Hung && !c.meetsThreshold(b.Name, d.IsSlow(), stillSlow) {
		return
	}
	p := Problem{
		Broker:           b.Name,
		Description:      fmt.Sprintf("disk of %s needs %v for a sync, usually %v", b.Name, d.SyncP99, d.BaselineSyncLatency),
		Impact:           "Every durable ack from this broker is delayed. Nothing is lost.",
		Advice:           "Stop other writers to that disk. To list the processes that have written most, run on " + b.Name + ":",
		SuggestedCommand: "grep -s ^write_bytes /proc/[0-9]*/io | sort -nk2 | tail",
		Evidence:         []string{fmt.Sprintf("the broker writes %s/s to %s", formatBytes(b.Metrics["disk_written"]), d.Path)},
	}
	if d.Hung {
		p.Severity = SeverityActNow
		p.Description = "disk of " + b.Name + " does not respond"
	}
	if c.canDrain(b) {
		p.Impact = fmt.Sprintf("Acks are delayed on the lanes that it leads (%d now). Nothing is lost.", b.LeaderLaneCount)
		p.adviseDrain(b)
	}
	c.raise(p)
}

// ForecastUsage sets GrowthBytesPerSec, TimeUntilFull and FastestGrowingStreams. It assumes that
// each stream grows at its current rate until it reaches its retention limit, and that other files
// grow without limit at otherBytesPerSec. Reclaimable bytes count as free space. It may reorder the
// slice of streams and keep a reference to it.
func (d *Disk) ForecastUsage(growing []StreamUsage, otherBytesPerSec float64) {
	streamGrowth := func(u StreamUsage, within Seconds) float64 {
		return min(u.GrowthBytesPerSec*float64(within), u.RetentionHeadroomBytes)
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
	if totalGrowth(late) <= float64(d.availableBytes()) {
		return
	}
	for late-early > 1 {
		middle := (early + late) / 2
		if totalGrowth(middle) > float64(d.availableBytes()) {
			late = middle
		} else {
			early = middle
		}
	}
	d.TimeUntilFull = late

	slices.SortFunc(growing, func(a, b StreamUsage) int {
		return cmp.Compare(streamGrowth(b, late), streamGrowth(a, late))
	})
	// Name streams only if they cause more than half of the growth.
	if 2*otherBytesPerSec*float64(late) < totalGrowth(late) {
		d.FastestGrowingStreams = growing[:min(len(growing), 3)]
	}
}

func checkDiskFilling(c *ruleEvaluation, b *Broker) {
	d := &b.Disk
	if d.Full || d.TimeUntilFull == 0 || !c.meetsThreshold(b.Name, d.TimeUntilFull < day, d.TimeUntilFull < 36*hour) {
		return
	}
	p := Problem{
		Broker:      b.Name,
		Description: fmt.Sprintf("disk of %s is full in %v", b.Name, d.TimeUntilFull),
		Impact: fmt.Sprintf("%s are free or reclaimable, and usage grows by %s/s. Publishes will be rejected from %s.",
			formatBytes(d.availableBytes()), formatBytes(d.GrowthBytesPerSec), formatTime(c.Time, d.TimeUntilFull)),
		Evidence: []string{d.DescribeUsage()},
	}
	p.adviseFindOtherFiles(b, "cause most of the growth")
	for _, u := range d.FastestGrowingStreams {
		p.Evidence = append(p.Evidence,
			fmt.Sprintf("%s uses %s and grows by %s/s", u, formatBytes(u.Bytes), formatBytes(u.GrowthBytesPerSec)))
	}
	isLargest := func(u StreamUsage) bool { return u.StreamName == d.LargestStreams[0].StreamName }
	if len(d.LargestStreams) > 0 && !slices.ContainsFunc(d.FastestGrowingStreams, isLargest) {
		u := d.LargestStreams[0]
		text := fmt.Sprintf("the largest stream is %s, %s", u, formatBytes(u.Bytes))
		if !u.IsCompacted {
			text += "; trimming it also frees space"
		}
		p.Evidence = append(p.Evidence, text)
	}
	switch fastest := d.FastestGrowingStreams; {
	case len(fastest) == 0:
	case b.isRetentionPaused():
		p.adviseResumingRetention("Enlarge the disk, trim or delete streams")
	case c.findStream(fastest[0].StreamName).Overrun.Bytes > 0:
		p.adviseEndOfHold(c.findStream(fastest[0].StreamName))
	case fastest[0].IsCompacted:
		p.adviseCompaction(fastest[0])
	default:
		c.adviseRetention(&p, d, fastest[0])
	}
	c.raise(p)
}

// adviseRetention sets the advice and command of p to suggest a retention limit for the stream u.
// The limit is chosen so that no record is deleted immediately, and so that the growing streams
// together use at most half of the free space.
func (c *ruleEvaluation) adviseRetention(p *Problem, d *Disk, u StreamUsage) {
	if c.adviseObjectStore(p, u) {
		return
	}
	maxAge := Seconds(float64(u.Bytes)/u.GrowthBytesPerSec + float64(d.availableBytes())/2/d.GrowthBytesPerSec)
	p.Advice = fmt.Sprintf("Enlarge the disk, or delete records of %s once they are older than %s.", u, maxAge.formatAsFlag())
	p.SuggestedCommand = u.formatCLICommand("stream set", " --retention "+maxAge.formatAsFlag(), u.Stream)

	// After a quiet year, an age limit that suits a burst would delete that year immediately.
	// Unless all records are known to be recent, suggest a size limit instead.
	isRecent := func(o StreamUsage) bool {
		return o.StreamName == u.StreamName && o.OldestRecordAge > 0 && o.OldestRecordAge < maxAge/2
	}
	if !slices.ContainsFunc(d.LargestStreams, isRecent) {
		allowance := int64(float64(d.availableBytes()) / 2 * min(u.GrowthBytesPerSec/d.GrowthBytesPerSec, 1))
		shardBytes := u.LargestShardBytes + allowance/int64(max(u.ShardCount, 1))
		mib := shardBytes>>20 + 1
		p.Advice = fmt.Sprintf("Enlarge the disk, or delete the oldest records of %s once a shard exceeds %s.",
			u, formatBytes(mib<<20))
		p.SuggestedCommand = u.formatCLICommand("stream set", fmt.Sprintf(" --retention-bytes %dMiB", mib), u.Stream)
	}

	isLagging := func(s Stream) bool { return s.StreamName == u.StreamName && s.Lag >= minute }
	if i := slices.IndexFunc(c.Streams, isLagging); i >= 0 {
		p.Advice += fmt.Sprintf(" Note that %s is %v behind on this stream and would miss deleted records.",
			c.Streams[i].SlowestSubscriber, c.Streams[i].Lag)
	}
}
