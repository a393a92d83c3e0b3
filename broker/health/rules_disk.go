package health

import (
	"cmp"
	"fmt"
	"slices"
)

// faults returns the texts of a broker's faults of the scan's kind, and whether one is grave.
func (c *scan) faults(b *Broker) (texts []string, grave bool) {
	for _, f := range b.Faults {
		if f.Code == c.kind.Code {
			texts, grave = append(texts, f.Text), grave || f.Grave
		}
	}
	return texts, grave
}

func diskLost(c *scan) {
	for _, b := range c.Brokers {
		if texts, _ := c.faults(&b); texts != nil {
			c.raise(Problem{
				Broker: b.Name, Text: b.Name + " goes on without the records of a lost lane", Evidence: texts,
				Stake:   "Who reads these records is told that they are lost.",
				Advice:  "Tell the owners of the streams, then restart the broker without accept_lost_lane.",
				Command: "felix stream ls",
			})
		}
		if b.Emptied && b.State != leaving {
			c.raise(Problem{
				Broker: b.Name, Text: b.Name + " has come back without its data",
				Stake: "It holds no copy, and what clients publish to it does not reach the cluster.",
				Advice: "If its disk is only not mounted, mount it and restart the broker. Else stop the broker, type this, " +
					"and start it with --join felix.join and an empty data directory.",
				Command: "felix cluster remove " + quote(b.Name) + " && felix cluster invite --auto --no-wait",
			})
		}
	}
}

func diskDamaged(c *scan, b *Broker) {
	texts, grave := c.faults(b)
	if texts == nil {
		return
	}
	p := Problem{
		Broker: b.Name, Text: "disk of " + b.Name + " has failed or holds damaged records", Evidence: texts,
		Stake:   "Other copies have the records, and this one heals from them.",
		Advice:  "Replace the disk if it happens again. This returns when all copies are whole.",
		Command: awaitRest,
	}
	if grave {
		p.Severity, p.Stake = ActNow, "The records or lanes that are named are refused. All others are served."
		p.Advice = "Do what the evidence says. With the broker stopped, this lists all damage on " + b.Name + "."
		p.Command = "felix wal verify " + quote(b.Disk.Path)
	}
	c.raise(p)
}

func diskFull(c *scan, b *Broker) {
	d := &b.Disk
	if texts, _ := c.faults(b); !d.Full && texts == nil {
		return
	}
	p := Problem{
		Broker: b.Name, Text: fmt.Sprintf("disk of %s is full, %s of %s are free", b.Name, size(d.FreeBytes), size(d.Bytes)),
		Stake: "Durable publishes that need this disk are refused. Nothing acknowledged is lost.",
	}
	if len(c.Brokers) >= 3 && c.others(b, func(o *Broker) bool { return !o.Disk.Full }) == len(c.Brokers)-1 {
		p.Stake = "Its copies stand still, and the others go on. With one more failure durable publishes are refused."
	}
	p.blameOtherFiles(b)
	if d.FreeBytes > d.Bytes/3 {
		p.Advice = "If room has just been made, this ends in seconds. Else look at inodes and quotas on " + b.Name + "."
		p.Command = "df -i " + quote(d.Path)
		c.raise(p)
		return
	}
	for _, u := range d.Biggest {
		p.Evidence = append(p.Evidence, fmt.Sprintf("%s takes %s, its oldest record is %v old", u, size(u.Bytes), u.Oldest))
	}
	if len(d.Biggest) > 0 && float64(d.Bytes)/10 < max(b.Figures["stored"], float64(d.Biggest[0].Bytes)) {
		u := d.Biggest[0]
		if u.Oldest <= u.Newest { // its first record cannot be read, or is its only one
			p.Advice, p.Command = "Make the disk larger, or trim this stream.", u.Command("stream info", "", u.Stream)
			c.raise(p)
			return
		}
		p.Advice = fmt.Sprintf("Make the disk larger. Or delete for good the records of %s up to halfway between its "+
			"oldest and its newest, which can be most of them. Then give it a retention.", u)
		// A time, since an age would take more with every minute until somebody types it.
		before := c.ago((u.Oldest + u.Newest) / 2).UTC().Format("2006-01-02T15:04:05.0Z")
		p.Command = u.Command("stream trim", " --before "+before, u.Stream)
	}
	c.raise(p)
}

func (p *Problem) blameOtherFiles(b *Broker) {
	p.Advice = "Other files than streams take the room. Make the disk larger, or find them on " + b.Name + "."
	p.Command = `du -xah "$(stat -c %m ` + quote(b.Disk.Path) + `)" | sort -h | tail`
}

// Slow reports whether syncs take long enough for DiskSlow to begin.
func (d *Disk) Slow() bool { return d.UsualSync > 0 && d.SyncP99-d.OwnLoad > max(0.002, 5*d.UsualSync) }

func diskSlow(c *scan, b *Broker) {
	d := &b.Disk
	if b.drained() || !d.Hung && !c.holds(b.Name, d.Slow(), d.SyncP99-d.OwnLoad > max(0.0015, 3*d.UsualSync)) {
		return
	}
	p := Problem{
		Broker: b.Name, Text: fmt.Sprintf("disk of %s needs %v for a sync, usually %v", b.Name, d.SyncP99, d.UsualSync),
		Stake:    "Every durable ack of this broker waits for it. Nothing is lost.",
		Advice:   "Stop what else writes to that disk. On " + b.Name + ", this lists the processes that have written most.",
		Command:  "grep -s ^write_bytes /proc/[0-9]*/io | sort -nk2 | tail",
		Evidence: []string{fmt.Sprintf("the broker writes %s/s to %s", size(b.Figures["disk_written"]), d.Path)},
	}
	if d.Hung {
		p.Severity, p.Text = ActNow, "disk of "+b.Name+" does not answer"
	}
	if c.mayDrain(b) {
		p.Stake = fmt.Sprintf("The acks of the lanes that it leads (%d now) wait for it. Nothing is lost.", b.Leads)
		p.drain(b)
	}
	c.raise(p)
}

// Forecast sets Growth, FullIn and Growing by the streams that grow and the bytes a second of other files.
func (d *Disk) Forecast(growing []Usage, others float64) {
	takes := func(u Usage, within Seconds) float64 { return min(u.Growth*float64(within), u.Room) }
	need := func(within Seconds) (bytes float64) {
		for _, u := range growing {
			bytes += takes(u, within)
		}
		return bytes + others*float64(within)
	}
	early, late := Seconds(0), 7*day
	if d.Growth = need(1); need(late) <= float64(d.FreeBytes) {
		return
	}
	for late-early > 1 {
		if middle := (early + late) / 2; need(middle) > float64(d.FreeBytes) {
			late = middle
		} else {
			early = middle
		}
	}
	slices.SortFunc(growing, func(a, b Usage) int { return cmp.Compare(takes(b, late), takes(a, late)) })
	if d.FullIn = late; 2*others*float64(late) < need(late) {
		d.Growing = growing[:min(len(growing), 3)]
	}
}

func diskFilling(c *scan, b *Broker) {
	d := &b.Disk
	if d.Full || d.FullIn == 0 || !c.holds(b.Name, d.FullIn < day, d.FullIn < 36*hour) {
		return
	}
	p := Problem{
		Broker: b.Name, Text: fmt.Sprintf("disk of %s is full in %v", b.Name, d.FullIn),
		Stake: fmt.Sprintf("%s are free, and it grows by %s/s. Publishes are refused from %s on.",
			size(d.FreeBytes), size(d.Growth), moment(c.Time, d.FullIn)),
	}
	p.blameOtherFiles(b)
	for _, u := range d.Growing {
		p.Evidence = append(p.Evidence, fmt.Sprintf("%s takes %s and grows by %s/s", u, size(u.Bytes), size(u.Growth)))
	}
	if len(d.Biggest) > 0 && !slices.ContainsFunc(d.Growing, func(u Usage) bool { return u.Name == d.Biggest[0].Name }) {
		u := d.Biggest[0]
		p.Evidence = append(p.Evidence,
			fmt.Sprintf("the biggest stream is %s, %s; a trim makes room, too", u, size(u.Bytes)))
	}
	if len(d.Growing) > 0 {
		u := d.Growing[0]
		keep := Seconds(float64(u.Bytes)/u.Growth + float64(d.FreeBytes)/2/d.Growth)
		p.Advice = fmt.Sprintf("Make the disk larger, or let records of %s go when they are older than %s.", u, keep.flag())
		p.Command = u.Command("stream set", " --retention "+keep.flag(), u.Stream)
		// After a quiet year, the age that fits a burst would delete the year at once.
		young := func(o Usage) bool { return o.Name == u.Name && o.Oldest > 0 && o.Oldest < keep/2 }
		if !slices.ContainsFunc(d.Biggest, young) {
			each := u.ShardBytes + int64(float64(d.FreeBytes)/2*min(u.Growth/d.Growth, 1))/int64(max(u.Shards, 1))
			mib := each>>20 + 1
			p.Advice = fmt.Sprintf("Make the disk larger, or let the oldest records of %s go once a shard has %s.", u,
				size(mib<<20))
			p.Command = u.Command("stream set", fmt.Sprintf(" --retention-bytes %dMiB", mib), u.Stream)
		}
		if i := slices.IndexFunc(c.Streams, func(s Stream) bool { return s.Name == u.Name && s.Behind >= minute }); i >= 0 {
			p.Advice += fmt.Sprintf(" Mind that %s is %v behind there, and loses what goes.", c.Streams[i].Furthest,
				c.Streams[i].Behind)
		}
	}
	c.raise(p)
}
