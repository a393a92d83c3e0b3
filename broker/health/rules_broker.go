package health

import (
	"fmt"
	"strings"
)

// noticed makes the rule of a kind that the parts of a broker find themselves.
func noticed(stake, advice, command string) func(*scan) {
	return eachBroker(func(c *scan, b *Broker) {
		if texts, _ := c.faults(b); texts != nil {
			c.raise(Problem{
				Broker: b.Name, Text: b.Name + ": " + texts[0], Evidence: texts[1:],
				Stake: stake, Advice: advice, Command: command,
			})
		}
	})
}

func configRefused(c *scan, b *Broker) {
	p := Problem{Broker: b.Name, Stake: "It runs as before. Its next start takes the files as they are, or fails."}
	texts, _ := c.faults(b)
	switch {
	case texts != nil:
		p.Advice, p.Command = "Mend what this names on that machine. Then: `felixd reload`.", "felixd config check"
	case len(b.Pending) > 0:
		p.Advice, p.Command = "Take the change back and reload, or restart "+b.Name+".", "systemctl restart felixd"
	default:
		return
	}
	texts = append(texts, b.Pending...)
	p.Text, p.Evidence = b.Name+": "+texts[0], texts[1:]
	c.raise(p)
}

func coreStalled(c *scan, b *Broker) {
	if texts, _ := c.faults(b); texts != nil {
		c.raise(Problem{
			Broker: b.Name, Text: b.Name + ": " + texts[0], Evidence: texts[1:],
			Stake:   "Its clients wait. Nothing acknowledged is lost.",
			Advice:  "Keep the evidence on " + b.Name + ", then restart the broker.",
			Command: "felix doctor --bundle felix-bundle.tar.gz",
		})
	}
}

func cpuStarved(c *scan, b *Broker) {
	cpu := &b.CPU
	if share := max(cpu.Stolen, cpu.Throttled); b.drained() || !c.holds(b.Name, share > 0.05, share > 0.02) {
		return
	}
	p := Problem{
		Broker: b.Name, Text: fmt.Sprintf("other guests of its host take %s of the CPUs of %s", percent(cpu.Stolen), b.Name),
		Stake:   "Acks and deliveries pause with it. Nothing is lost.",
		Advice:  "Move it to a machine with CPUs of its own. On " + b.Name + ", the column st shows what is stolen.",
		Command: "vmstat 1 5",
	}
	if cpu.Throttled > cpu.Stolen {
		none := "-1" // cgroup v1
		if strings.HasSuffix(cpu.LimitFile, "cpu.max") {
			none = "max"
		}
		p.Text = fmt.Sprintf("%s is throttled %s of the time: its cgroup allows %.3g CPUs", b.Name, percent(cpu.Throttled),
			cpu.Limit)
		p.Advice = "Take the limit out of its unit or pod. As root on " + b.Name + ", this lifts it until the next start."
		p.Command = "echo " + none + " > " + quote(cpu.LimitFile)
	} else if c.mayDrain(b) && c.others(b, func(o *Broker) bool { return o.CPU.Stolen <= 0.02 }) >= 2 {
		p.drain(b)
	}
	c.raise(p)
}

func certExpiring(c *scan, b *Broker) {
	cert := &b.Certificate
	left := SecondsOf(cert.Expires.Sub(c.Time))
	if cert.Expires.IsZero() || left > 14*day {
		return
	}
	p := Problem{
		Broker: b.Name, Text: fmt.Sprintf("certificate of %s for %s expires in %v", b.Name, cert.Name, left),
		Stake: "From " + moment(c.Time, left) + " on no client connects.",
		Advice: fmt.Sprintf("Replace %s and its key on %s. They are read within 30 s, or at once after this.", cert.File,
			b.Name),
		Command: "felixd reload",
	}
	if left <= 2*day {
		p.Severity = ActNow
	}
	if left <= 0 {
		p.Text = fmt.Sprintf("certificate of %s for %s expired %v ago", b.Name, cert.Name, -left)
		p.Stake = "No client can connect. Open connections go on."
	}
	if cert.Own {
		p.Advice = "A restart of " + b.Name + " makes a new one. Give clients " + cert.File + " if it changes."
		p.Command = "systemctl restart felixd"
	}
	c.raise(p)
}

func udpBlocked(c *scan, b *Broker) {
	if u := &b.UDP; u.BlockedFrom != "" {
		c.raise(Problem{
			Broker: b.Name, Text: fmt.Sprintf("%s reaches %s over TCP, and not over UDP", u.BlockedFrom, b.Name),
			Stake: "Clients there that speak only QUIC cannot connect.",
			Advice: fmt.Sprintf("Open UDP %s in every firewall on the way, then run `felix doctor` on %s again. As root on %s, "+
				"with nftables:", u.Ports, u.BlockedFrom, b.Name),
			Command: "nft insert rule inet filter input udp dport '{" + u.Ports + "}' accept",
		})
	}
}

func udpDrops(c *scan, b *Broker) {
	u := &b.UDP
	if !c.holds(b.Name, u.Dropped > 0.001, u.Dropped > 0.0002) {
		return
	}
	p := Problem{
		Broker: b.Name, Text: fmt.Sprintf("the kernel of %s drops %s of its datagrams", b.Name, percent(u.Dropped)),
		Stake:    "QUIC clients send them again and slow down. Nothing is lost.",
		Advice:   "As root on " + b.Name + "; the broker takes the larger buffer without a restart.",
		Command:  fmt.Sprintf("sysctl -w net.core.rmem_max=%d", u.WantedBytes),
		Evidence: []string{fmt.Sprintf("its sockets have %s, and ask for %s", size(u.BufferBytes), size(u.WantedBytes))},
	}
	if u.BufferBytes >= u.WantedBytes {
		p.Advice, p.Command = "More arrives than it can read. Give it more CPUs and listeners.", "felix top"
	}
	c.raise(p)
}

// setting advises to change one, which a reload takes.
func (p *Problem) setting(b *Broker, key string, value any) {
	p.Advice = fmt.Sprintf("Write `%s: %v` into the configuration file of %s, then type there:", key, value, b.Name)
	p.Command = "felixd reload"
}

func limitNear(c *scan, b *Broker) {
	for _, l := range b.Limits {
		subject, share := b.Name+" "+l.What, float64(l.Used)/float64(l.Most)
		if l.Most <= 0 || !c.holds(subject, share > 0.8, share > 0.7) {
			continue
		}
		p := Problem{
			Subject: subject, Broker: b.Name,
			Text:  fmt.Sprintf("%s has %s of at most %s %s", b.Name, number(l.Used), number(l.Most), l.What),
			Stake: "At the limit new ones are refused.",
		}
		if l.Used >= l.Most {
			p.Severity, p.Stake = ActNow, "New ones are refused."
		}
		switch l.Setting {
		case "":
			p.Advice, p.Command = "The limit is fixed. Remove those that are not needed.", "felix stream ls"
		case OpenFiles:
			p.Advice = "Raise " + OpenFiles + " in its unit. As root on " + b.Name + ", this does until the next start."
			p.Command = fmt.Sprintf("prlimit --pid %d --nofile=%d", b.PID, 4*l.Most)
		default:
			p.setting(b, l.Setting, 2*max(l.Most, l.Used))
		}
		c.raise(p)
	}
}

func memoryFull(c *scan, b *Broker) {
	m := &b.Memory
	if m.Waiting == 0 {
		return
	}
	p := Problem{
		Broker: b.Name, Text: fmt.Sprintf("publishes wait for memory on %s; %s holds %s of %s", b.Name, m.Holder,
			size(m.HolderBytes), size(m.LimitBytes)),
		Stake:   fmt.Sprintf("The broker has stopped reading from %s. Nothing is lost.", count(m.Waiting, "publisher")),
		Advice:  "Raise memory_budget and publish_inflight_bytes on " + b.Name + ", check them, and restart the broker.",
		Command: "felixd config check",
	}
	if more := min(4*m.LimitBytes, m.BudgetBytes/4) >> 20; more > m.LimitBytes>>20 {
		p.setting(b, "publish_inflight_bytes", fmt.Sprintf("%dMiB", more))
	}
	c.raise(p)
}

func quotaReached(c *scan, b *Broker) {
	for _, q := range b.Quotas {
		c.raise(Problem{
			Subject: q.Tenant, Name: Name{Tenant: q.Tenant}, Text: "tenant " + q.Tenant + " is held back by its quota",
			Stake: fmt.Sprintf("Its requests wait or are refused, %s times a second. Other tenants go on.", number(q.Times)),
			Advice: "This shows its use and its bounds. To raise one, add --publish-records, --publish-bytes, " +
				"--deliver-bytes, --stored-bytes, --connections or --subscriptions with a value.",
			Command: Name{Tenant: "default"}.Command("tenant quota", "", q.Tenant),
		})
	}
}

func clientRefused(c *scan, b *Broker) {
	for _, r := range b.Refusals {
		subject, tenant := r.Tenant+"/"+r.Who, Name{Tenant: r.Tenant}
		if r.Quiet >= 20 || !c.holds(subject, r.Times >= 10, r.Times >= 3) {
			continue
		}
		p := Problem{
			Subject: subject, Name: tenant, Text: fmt.Sprintf("%s was refused %s times in a minute", r.Who, number(r.Times)),
			Stake:   "It does not do its work: " + r.Why + ".",
			Advice:  "Give it a valid key, or stop it. This lists the keys and when they end.",
			Command: tenant.Command("key ls", ""),
		}
		if !strings.Contains(r.Who, r.Principal) {
			p.Text += ", as " + r.Principal
		}
		if r.Tenant == "" {
			p.Advice, p.Command = "Give it a valid key, or stop it. The audit trail has its attempts.", "felix audit --all"
		} else if r.Action != "" {
			p.Advice = "If it should have the right, this prints the command that gives it."
			p.Command = tenant.Command("access why", "", r.Principal, r.Action, r.Object)
		}
		c.raise(p)
	}
}
