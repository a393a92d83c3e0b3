package health

import (
	"fmt"
	"strings"
)

// faultRule makes the rule of a kind that the parts of a broker find themselves.
func faultRule(impact, advice, command string) func(*evaluation) {
	return eachBroker(func(c *evaluation, b *Broker) {
		if texts, _ := c.faults(b); texts != nil {
			c.raise(Problem{
				Broker: b.Name, Text: b.Name + ": " + texts[0], Evidence: texts[1:],
				Impact: impact, Advice: advice, Command: command,
			})
		}
	})
}

func checkConfigNotApplied(c *evaluation, b *Broker) {
	p := Problem{Broker: b.Name, Impact: "It runs as before. Its next start takes the files as they are, or fails."}
	texts, _ := c.faults(b)
	switch {
	case texts != nil:
		p.Advice, p.Command = "Mend what this names on that machine. Then: `felixd reload`.", "felixd config check"
	case len(b.PendingSettings) > 0:
		p.Advice, p.Command = "Take the change back and reload, or restart "+b.Name+".", "systemctl restart felixd"
	default:
		return
	}
	texts = append(texts, b.PendingSettings...)
	p.Text, p.Evidence = b.Name+": "+texts[0], texts[1:]
	c.raise(p)
}

func checkCoreStalled(c *evaluation, b *Broker) {
	if texts, _ := c.faults(b); texts != nil {
		c.raise(Problem{
			Broker: b.Name, Text: b.Name + ": " + texts[0], Evidence: texts[1:],
			Impact:  "Its clients wait. Nothing acknowledged is lost.",
			Advice:  "Keep the evidence on " + b.Name + ", then restart the broker.",
			Command: "felix doctor --bundle felix-bundle.tar.gz",
		})
	}
}

func checkCPUStarved(c *evaluation, b *Broker) {
	cpu := &b.CPU
	if share := max(cpu.Stolen, cpu.Throttled); b.isDrained() || !c.isActive(b.Name, share > 0.05, share > 0.02) {
		return
	}
	p := Problem{
		Broker: b.Name, Text: fmt.Sprintf("other guests of its host take %s of the CPUs of %s", formatPercent(cpu.Stolen), b.Name),
		Impact:  "Acks and deliveries pause with it. Nothing is lost.",
		Advice:  "Move it to a machine with CPUs of its own. On " + b.Name + ", the column st shows what is stolen.",
		Command: "vmstat 1 5",
	}
	if cpu.Throttled > cpu.Stolen {
		none := "-1" // cgroup v1
		if strings.HasSuffix(cpu.LimitFile, "cpu.max") {
			none = "max"
		}
		p.Text = fmt.Sprintf("%s is throttled %s of the time: its cgroup allows %.3g CPUs", b.Name, formatPercent(cpu.Throttled),
			cpu.Limit)
		p.Advice = "Take the limit out of its unit or pod. As root on " + b.Name + ", this lifts it until the next start."
		p.Command = "echo " + none + " > " + shellQuote(cpu.LimitFile)
	} else if c.canDrain(b) && c.countOtherBrokers(b, func(o *Broker) bool { return o.CPU.Stolen <= 0.02 }) >= 2 {
		p.adviseDrain(b)
	}
	c.raise(p)
}

func checkCertExpiring(c *evaluation, b *Broker) {
	cert := &b.Certificate
	left := SecondsOf(cert.Expires.Sub(c.Time))
	if cert.Expires.IsZero() || left > 14*day {
		return
	}
	p := Problem{
		Broker: b.Name, Text: fmt.Sprintf("certificate of %s for %s expires in %v", b.Name, cert.Name, left),
		Impact: "From " + formatTime(c.Time, left) + " on no client connects.",
		Advice: fmt.Sprintf("Replace %s and its key on %s. They are read within 30 s, or at once after this.", cert.File,
			b.Name),
		Command: "felixd reload",
	}
	if left <= 2*day {
		p.Severity = ActNow
	}
	if left <= 0 {
		p.Text = fmt.Sprintf("certificate of %s for %s expired %v ago", b.Name, cert.Name, -left)
		p.Impact = "No client can connect. Open connections go on."
	}
	if cert.SelfSigned {
		p.Advice = "A restart of " + b.Name + " makes a new one. Give clients " + cert.File + " if it changes."
		p.Command = "systemctl restart felixd"
	}
	c.raise(p)
}

func checkUDPBlocked(c *evaluation, b *Broker) {
	if u := &b.UDP; u.BlockedFrom != "" {
		c.raise(Problem{
			Broker: b.Name, Text: fmt.Sprintf("%s reaches %s over TCP, and not over UDP", u.BlockedFrom, b.Name),
			Impact: "Clients there that speak only QUIC cannot connect.",
			Advice: fmt.Sprintf("Open UDP %s in every firewall on the way, then run `felix doctor` on %s again. As root on %s, "+
				"with nftables:", u.Ports, u.BlockedFrom, b.Name),
			Command: "nft insert rule inet filter input udp dport '{" + u.Ports + "}' accept",
		})
	}
}

func checkUDPDrops(c *evaluation, b *Broker) {
	u := &b.UDP
	if !c.isActive(b.Name, u.Dropped > 0.001, u.Dropped > 0.0002) {
		return
	}
	p := Problem{
		Broker: b.Name, Text: fmt.Sprintf("the kernel of %s drops %s of its datagrams", b.Name, formatPercent(u.Dropped)),
		Impact:   "QUIC clients send them again and slow down. Nothing is lost.",
		Advice:   "As root on " + b.Name + "; the broker takes the larger buffer without a restart.",
		Command:  fmt.Sprintf("sysctl -w net.core.rmem_max=%d", u.RequestedBufferBytes),
		Evidence: []string{fmt.Sprintf("its sockets have %s, and ask for %s", formatBytes(u.BufferBytes), formatBytes(u.RequestedBufferBytes))},
	}
	if u.BufferBytes >= u.RequestedBufferBytes {
		p.Advice, p.Command = "More arrives than it can read. Give it more CPUs and listeners.", "felix top"
	}
	c.raise(p)
}

// adviseSetting advises to change one, which a reload takes.
func (p *Problem) adviseSetting(b *Broker, key string, value any) {
	p.Advice = fmt.Sprintf("Write `%s: %v` into the configuration file of %s, then type there:", key, value, b.Name)
	p.Command = "felixd reload"
}

func checkNearLimit(c *evaluation, b *Broker) {
	for _, l := range b.Limits {
		subject, share := b.Name+" "+l.Resource, float64(l.Used)/float64(l.Max)
		if l.Max <= 0 || !c.isActive(subject, share > 0.8, share > 0.7) {
			continue
		}
		p := Problem{
			Subject: subject, Broker: b.Name,
			Text:   fmt.Sprintf("%s has %s of at most %s %s", b.Name, formatNumber(l.Used), formatNumber(l.Max), l.Resource),
			Impact: "At the limit new ones are refused.",
		}
		if l.Used >= l.Max {
			p.Severity, p.Impact = ActNow, "New ones are refused."
		}
		switch l.Setting {
		case "":
			p.Advice, p.Command = "The limit is fixed. Remove those that are not needed.", "felix stream ls"
		case OpenFiles:
			p.Advice = "Raise " + OpenFiles + " in its unit. As root on " + b.Name + ", this does until the next start."
			p.Command = fmt.Sprintf("prlimit --pid %d --nofile=%d", b.PID, 4*l.Max)
		default:
			p.adviseSetting(b, l.Setting, 2*max(l.Max, l.Used))
		}
		c.raise(p)
	}
}

func checkMemoryFull(c *evaluation, b *Broker) {
	m := &b.Memory
	if m.WaitingPublishers == 0 {
		return
	}
	p := Problem{
		Broker: b.Name, Text: fmt.Sprintf("publishes wait for memory on %s; %s holds %s of %s", b.Name, m.TopClient,
			formatBytes(m.TopClientBytes), formatBytes(m.LimitBytes)),
		Impact:  fmt.Sprintf("The broker has stopped reading from %s. Nothing is lost.", formatCount(m.WaitingPublishers, "publisher")),
		Advice:  "Raise memory_budget and publish_inflight_bytes on " + b.Name + ", check them, and restart the broker.",
		Command: "felixd config check",
	}
	if more := min(4*m.LimitBytes, m.BudgetBytes/4) >> 20; more > m.LimitBytes>>20 {
		p.adviseSetting(b, "publish_inflight_bytes", fmt.Sprintf("%dMiB", more))
	}
	c.raise(p)
}

func checkQuotaExceeded(c *evaluation, b *Broker) {
	for _, q := range b.ThrottledTenants {
		c.raise(Problem{
			Subject: q.Tenant, StreamName: StreamName{Tenant: q.Tenant}, Text: "tenant " + q.Tenant + " is held back by its quota",
			Impact: fmt.Sprintf("Its requests wait or are refused, %s times a second. Other tenants go on.", formatNumber(q.ThrottledPerSec)),
			Advice: "This shows its use and its bounds. To raise one, add --publish-records, --publish-bytes, " +
				"--deliver-bytes, --stored-bytes, --connections or --subscriptions with a value.",
			Command: StreamName{Tenant: "default"}.Command("tenant quota", "", q.Tenant),
		})
	}
}

func checkClientRejected(c *evaluation, b *Broker) {
	for _, r := range b.Rejections {
		subject, tenant := r.Tenant+"/"+r.Client, StreamName{Tenant: r.Tenant}
		if r.SinceLast >= 20 || !c.isActive(subject, r.Count >= 10, r.Count >= 3) {
			continue
		}
		p := Problem{
			Subject: subject, StreamName: tenant, Text: fmt.Sprintf("%s was refused %s times in a minute", r.Client, formatNumber(r.Count)),
			Impact:  "It does not do its work: " + r.Reason + ".",
			Advice:  "Give it a valid key, or stop it. This lists the keys and when they end.",
			Command: tenant.Command("key ls", ""),
		}
		if !strings.Contains(r.Client, r.Principal) {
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
