package health

import (
	"cmp"
	"fmt"
	"slices"
)

// faults returns the texts of a broker's faults of the scan's kind, and whether one is grave.
func (c *evaluation) faults(b *Broker) (texts []string, critical bool) {
	for _, f := range b.Faults {
		if f.Code == c.kind.Code {
			texts, critical = append(texts, f.Text), critical || f.Critical
		}
	}
	return texts, critical
}

func checkDiskLost(c *evaluation) {
	for _, b := range c.Brokers {
		if texts, _ := c.faults(&b); texts != nil {
			c.raise(Problem{
				Broker: b.Name, Text: b.Name + " goes on without the records of a lost lane", Evidence: texts,
				Impact:  "Who reads these records is told that they are lost.",
				Advice:  "Tell the owners of the streams, then restart the broker without accept_lost_lane.",
				Command: "felix stream ls",
			})
		}
		if b.DataLost && b.State != stateLeaving {
			c.raise(Problem{
				Broker: b.Name, Text: b.Name + " has come back without its data",
				Impact: "It holds no copy, and what clients publish to it does not reach the cluster.",
				Advice: "If its disk is only not mounted, mount it and restart the broker. Else stop the broker, type this, " +
					"and start it with --join felix.join and an empty data directory.",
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
		Broker: b.Name, Text: "disk of " + b.Name + " has failed or holds damaged records", Evidence: texts,
		Impact:  "Other copies have the records, and this one heals from them.",
		Advice:  "Replace the disk if it happens again. This returns when all copies are whole.",
		Command: waitForStableCommand,
	}
	if critical {
		p.Severity, p.Impact = ActNow, "The records or lanes that are named are refused. All others are served."
		p.Advice = "Do what the evidence says. With the broker stopped, this lists all damage on " + b.Name + "."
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
		Broker: b.Name, Text: fmt.Sprintf("disk of %s is full, %s of %s are free", b.Name, formatBytes(d.FreeBytes), formatBytes(d.Bytes)),
		Impact: "Durable publishes that need this disk are refused. Nothing acknowledged is lost.",
	}
	if len(c.Brokers) >= 3 && c.countOtherBrokers(b, func(o *Broker) bool { return !o.Disk.Full }) == len(c.Brokers)-1 {
		p.Impact = "Its copies stand still, and the others go on. With one more failure durable publishes are refused."
	}
	p.adviseFindOtherFiles(b)
	if d.FreeBytes > d.Bytes/3 {
		p.Advice = "If room has just been made, this ends in seconds. Else look at inodes and quotas on " + b.Name + "."
		p.Command = "df -i " + shellQuote(d.Path)
		c.raise(p)
		return
	}
	for _, u := range d.Largest {
		p.Evidence = append(p.Evidence, fmt.Sprintf("%s takes %s, its oldest record is %v old", u, formatBytes(u.Bytes), u.OldestAge))
	}
	if len(d.Largest) > 0 && float64(d.Bytes)/10 < max(b.Metrics["stored"], float64(d.Largest[0].Bytes)) {
		u := d.Largest[0]
		if u.OldestAge <= u.NewestAge { // its first record cannot be read, or is its only one
			p.Advice, p.Command = "Make the disk larger, or trim this stream.", u.Command("stream info", "", u.Stream)
			c.raise(p)
			return
		}
		p.Advice = fmt.Sprintf("Make the disk larger. Or delete for good the records of %s up to halfway between its "+
			"oldest and its newest, which can be most of them. Then give it a retention.", u)
		// A time, since an age would take more with every minute until somebody types it.
		before := c.ago((u.OldestAge + u.NewestAge) / 2).UTC().Format("2006-01-02T15:04:05.0Z")
		p.Command = u.Command("stream trim", " --before "+before, u.Stream)
	}
	c.raise(p)
}

func (p *Problem) adviseFindOtherFiles(b *Broker) {
	p.Advice = "Other files than streams take the room. Make the disk larger, or find them on " + b.Name + "."
	p.Command = `du -xah "$(stat -c %m ` + shellQuote(b.Disk.Path) + `)" | sort -h | tail`
}

// IsSlow reports whether syncs take long enough for DiskSlow to begin.
func (d *Disk) IsSlow() bool {
	return d.BaselineSync > 0 && d.SyncP99-d.LoadInducedSync > max(0.002, 5*d.BaselineSync)
}

func checkDiskSlow(c *evaluation, b *Broker) {
	d := &b.Disk
	if b.isDrained() || !d.Hung && !c.isActive(b.Name, d.IsSlow(), d.SyncP99-d.LoadInducedSync > max(0.0015, 3*d.BaselineSync)) {
		return
	}
	p := Problem{
		Broker: b.Name, Text: fmt.Sprintf("disk of %s needs %v for a sync, usually %v", b.Name, d.SyncP99, d.BaselineSync),
		Impact:   "Every durable ack of this broker waits for it. Nothing is lost.",
		Advice:   "Stop what else writes to that disk. On " + b.Name + ", this lists the processes that have written most.",
		Command:  "grep -s ^write_bytes /proc/[0-9]*/io | sort -nk2 | tail",
		Evidence: []string{fmt.Sprintf("the broker writes %s/s to %s", formatBytes(b.Metrics["disk_written"]), d.Path)},
	}
	if d.Hung {
		p.Severity, p.Text = ActNow, "disk of "+b.Name+" does not answer"
	}
	if c.canDrain(b) {
		p.Impact = fmt.Sprintf("The acks of the lanes that it leads (%d now) wait for it. Nothing is lost.", b.LedLanes)
		p.adviseDrain(b)
	}
	c.raise(p)
}

// Forecast sets Growth, FullIn and Growing by the streams that grow and the bytes a second of other files.
func (d *Disk) Forecast(growing []StreamUsage, others float64) {
	takes := func(u StreamUsage, within Seconds) float64 {
		return min(u.GrowthBytesPerSec*float64(within), u.HeadroomBytes)
	}
	need := func(within Seconds) (bytes float64) {
		for _, u := range growing {
			bytes += takes(u, within)
		}
		return bytes + others*float64(within)
	}
	early, late := Seconds(0), 7*day
	if d.GrowthBytesPerSec = need(1); need(late) <= float64(d.FreeBytes) {
		return
	}
	for late-early > 1 {
		if middle := (early + late) / 2; need(middle) > float64(d.FreeBytes) {
			late = middle
		} else {
			early = middle
		}
	}
	slices.SortFunc(growing, func(a, b StreamUsage) int { return cmp.Compare(takes(b, late), takes(a, late)) })
	if d.FullIn = late; 2*others*float64(late) < need(late) {
		d.FastestGrowing = growing[:min(len(growing), 3)]
	}
}

func checkDiskFilling(c *evaluation, b *Broker) {
	d := &b.Disk
	if d.Full || d.FullIn == 0 || !c.isActive(b.Name, d.FullIn < day, d.FullIn < 36*hour) {
		return
	}
	p := Problem{
		Broker: b.Name, Text: fmt.Sprintf("disk of %s is full in %v", b.Name, d.FullIn),
		Impact: fmt.Sprintf("%s are free, and it grows by %s/s. Publishes are refused from %s on.",
			formatBytes(d.FreeBytes), formatBytes(d.GrowthBytesPerSec), formatTime(c.Time, d.FullIn)),
	}
	p.adviseFindOtherFiles(b)
	for _, u := range d.FastestGrowing {
		p.Evidence = append(p.Evidence, fmt.Sprintf("%s takes %s and grows by %s/s", u, formatBytes(u.Bytes), formatBytes(u.GrowthBytesPerSec)))
	}
	if len(d.Largest) > 0 && !slices.ContainsFunc(d.FastestGrowing, func(u StreamUsage) bool { return u.StreamName == d.Largest[0].StreamName }) {
		u := d.Largest[0]
		p.Evidence = append(p.Evidence,
			fmt.Sprintf("the biggest stream is %s, %s; a trim makes room, too", u, formatBytes(u.Bytes)))
	}
	if len(d.FastestGrowing) > 0 {
		u := d.FastestGrowing[0]
		keep := Seconds(float64(u.Bytes)/u.GrowthBytesPerSec + float64(d.FreeBytes)/2/d.GrowthBytesPerSec)
		p.Advice = fmt.Sprintf("Make the disk larger, or let records of %s go when they are older than %s.", u, keep.flagValue())
		p.Command = u.Command("stream set", " --retention "+keep.flagValue(), u.Stream)
		// After a quiet year, the age that fits a burst would delete the year at once.
		young := func(o StreamUsage) bool {
			return o.StreamName == u.StreamName && o.OldestAge > 0 && o.OldestAge < keep/2
		}
		if !slices.ContainsFunc(d.Largest, young) {
			each := u.ShardBytes + int64(float64(d.FreeBytes)/2*min(u.GrowthBytesPerSec/d.GrowthBytesPerSec, 1))/int64(max(u.Shards, 1))
			mib := each>>20 + 1
			p.Advice = fmt.Sprintf("Make the disk larger, or let the oldest records of %s go once a shard has %s.", u,
				formatBytes(mib<<20))
			p.Command = u.Command("stream set", fmt.Sprintf(" --retention-bytes %dMiB", mib), u.Stream)
		}
		if i := slices.IndexFunc(c.Streams, func(s Stream) bool { return s.StreamName == u.StreamName && s.Lag >= minute }); i >= 0 {
			p.Advice += fmt.Sprintf(" Mind that %s is %v behind there, and loses what goes.", c.Streams[i].SlowestSubscriber,
				c.Streams[i].Lag)
		}
	}
	c.raise(p)
}
