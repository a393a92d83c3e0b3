package health

import (
	"fmt"
	"strings"
)

// faultRule returns a rule that raises a problem for each broker that reports a Fault with the
// rule's code.
func faultRule(impact, advice, command string) func(*ruleEvaluation) {
	return perBrokerRule(func(c *ruleEvaluation, b *Broker) {
		if texts, _ := c.matchingFaults(b); texts != nil {
			c.raise(Problem{
				Broker:           b.Name,
				Description:      b.Name + ": " + texts[0],
				Evidence:         texts[1:],
				Impact:           impact,
				Advice:           advice,
				SuggestedCommand: command,
			})
		}
	})
}

func checkConfigNotApplied(c *ruleEvaluation, b *Broker) {
	p := Problem{
		Broker: b.Name,
		Impact: "The broker runs with its previous settings. Its next start applies the current files, or fails.",
	}
	texts, _ := c.matchingFaults(b)
	switch {
	case len(texts) == 1 && strings.HasPrefix(texts[0], heldRetentionPrefix):
		p.Impact = "The previous default still applies, so the disks may fill sooner than planned."
		p.Advice = "Give the streams that must keep their records a retention of their own, then run the command on " +
			b.Name + ". Or revert the setting."
		p.SuggestedCommand = resumeRetentionCommand
	case texts != nil:
		p.Advice = "Fix the error on that machine, then run `felixd reload`."
		p.SuggestedCommand = "felixd config check"
	case len(b.SettingsPendingRestart) > 0:
		p.Advice = "Revert the change and reload, or restart " + b.Name + "."
		p.SuggestedCommand = "systemctl restart felixd"
	default:
		return
	}
	texts = append(texts, b.SettingsPendingRestart...)
	p.Description = b.Name + ": " + texts[0]
	p.Evidence = texts[1:]
	c.raise(p)
}

func checkCoreStalled(c *ruleEvaluation, b *Broker) {
	if texts, _ := c.matchingFaults(b); texts != nil {
		c.raise(Problem{
			Broker:           b.Name,
			Description:      b.Name + ": " + texts[0],
			Evidence:         texts[1:],
			Impact:           "Its clients are blocked. No acknowledged record is lost.",
			Advice:           "Save a support bundle on " + b.Name + ", then restart the broker.",
			SuggestedCommand: "felix doctor --bundle felix-bundle.tar.gz",
		})
	}
}

func checkCPUStarved(c *ruleEvaluation, b *Broker) {
	cpu := &b.CPU
	starved := max(cpu.StolenFraction, cpu.ThrottledFraction)
	if b.isDrained() || !c.meetsThreshold(b.Name, starved > 0.05, starved > 0.02) {
		return
	}
	p := Problem{
		Broker: b.Name,
		Description: fmt.Sprintf("other virtual machines steal %s of the CPU time of %s",
			formatPercent(cpu.StolenFraction), b.Name),
		Impact:           "Acks and deliveries are delayed. Nothing is lost.",
		Advice:           "Move the broker to a machine with dedicated CPUs. On " + b.Name + ", the st column shows stolen time.",
		SuggestedCommand: "vmstat 1 5",
	}
	notStarved := func(o *Broker) bool { return o.CPU.StolenFraction <= 0.02 }
	if cpu.ThrottledFraction > cpu.StolenFraction {
		unlimited := "-1" // cgroup v1
		if strings.HasSuffix(cpu.CgroupLimitFile, "cpu.max") {
			unlimited = "max"
		}
		p.Description = fmt.Sprintf("%s is throttled %s of the time: its cgroup allows %.3g CPUs",
			b.Name, formatPercent(cpu.ThrottledFraction), cpu.CgroupLimitCPUs)
		p.Advice = "Remove the CPU limit from its unit or pod. To lift it until the next start, run as root on " +
			b.Name + ":"
		p.SuggestedCommand = "echo " + unlimited + " > " + shellQuote(cpu.CgroupLimitFile)
	} else if c.canDrain(b) && c.countOtherBrokers(b, notStarved) >= 2 {
		p.adviseDrain(b)
	}
	c.raise(p)
}

// checkCAExpiring reports whether it has raised a problem for the cluster's CA. It warns much earlier
// than for a certificate, because every client needs the new CA certificate.
func checkCAExpiring(c *ruleEvaluation, b *Broker) bool {
	left := SecondsOf(b.Certificate.CAExpires.Sub(c.Time))
	if b.Certificate.CAExpires.IsZero() || left > 180*day {
		return false
	}
	p := Problem{
		Broker:           b.Name,
		Description:      fmt.Sprintf("the cluster CA of %s expires in %v", b.Name, left),
		Impact:           "No client can connect after " + formatTime(c.Time, left) + ".",
		Advice:           "Rotate the CA, and then give the clients the new " + b.Certificate.File + ":",
		SuggestedCommand: "felix cluster rotate-ca",
	}
	if left <= 14*day {
		p.Severity = SeverityActNow
	}
	if left <= 0 {
		p.Description = fmt.Sprintf("the cluster CA of %s expired %v ago", b.Name, -left)
		p.Impact = "No client can connect. Open connections and replication continue."
	}
	c.raise(p)
	return true
}

// checkClientCertsExpiring never escalates, because a client may have renewed its certificate and left this broker.
func checkClientCertsExpiring(c *ruleEvaluation, b *Broker) {
	if texts, _ := c.matchingFaults(b); texts != nil {
		c.raise(Problem{
			Subject:          b.Name + " clients",
			Broker:           b.Name,
			Description:      b.Name + ": " + texts[0],
			Evidence:         texts[1:],
			Impact:           "That client is then rejected.",
			Advice:           "Renew the certificate and reconnect the client. A new CA must be in tls_client_ca first.",
			SuggestedCommand: "felix connection ls",
		})
	}
}

func checkCertExpiring(c *ruleEvaluation, b *Broker) {
	checkClientCertsExpiring(c, b)
	if checkCAExpiring(c, b) {
		return
	}
	cert := &b.Certificate
	left := SecondsOf(cert.Expires.Sub(c.Time))
	if cert.Expires.IsZero() || left > 14*day {
		return
	}
	p := Problem{
		Broker:      b.Name,
		Description: fmt.Sprintf("certificate of %s for %s expires in %v", b.Name, cert.Name, left),
		Impact:      "No client can connect after " + formatTime(c.Time, left) + ".",
		Advice: fmt.Sprintf("Replace %s and its key on %s. The broker loads them within 30 s, or immediately with:",
			cert.File, b.Name),
		SuggestedCommand: "felixd reload",
	}
	if left <= 2*day {
		p.Severity = SeverityActNow
	}
	if left <= 0 {
		p.Description = fmt.Sprintf("certificate of %s for %s expired %v ago", b.Name, cert.Name, -left)
		p.Impact = "No client can connect. Open connections continue."
	}
	if cert.SelfSigned {
		p.Advice = "Restart " + b.Name + " to generate a new certificate. If " + cert.File +
			" changes, distribute it to the clients."
		p.SuggestedCommand = "systemctl restart felixd"
	}
	c.raise(p)
}

func checkKeyExpiring(c *ruleEvaluation) {
	for _, key := range c.NextKeyExpiries {
		if key.Remaining > 14*day {
			continue
		}
		tenant := StreamName{Tenant: key.Tenant}
		c.raise(Problem{
			Subject:          key.Tenant,
			StreamName:       tenant,
			Description:      fmt.Sprintf("key %s of tenant %s expires in %v", key.Name, key.Tenant, key.Remaining),
			Impact:           "Its clients are rejected after " + formatTime(c.Time, key.Remaining) + ".",
			Advice:           "Rotate the key with `felix key rotate`, or remove it. The command lists the keys and their expiry.",
			SuggestedCommand: tenant.formatCLICommand("key ls", ""),
		})
	}
}

func checkUDPBlocked(c *ruleEvaluation, b *Broker) {
	u := &b.UDP
	if u.BlockedClientHost == "" {
		return
	}
	c.raise(Problem{
		Broker:      b.Name,
		Description: fmt.Sprintf("%s reaches %s over TCP, but not over UDP", u.BlockedClientHost, b.Name),
		Impact:      "Clients on that machine that support only QUIC cannot connect.",
		Advice: fmt.Sprintf("Open UDP %s in every firewall in between, then run `felix doctor` on %s again. "+
			"For nftables, run as root on %s:", u.Ports, u.BlockedClientHost, b.Name),
		SuggestedCommand: "nft insert rule inet filter input udp dport '{" + u.Ports + "}' accept",
	})
}

func checkUDPDrops(c *ruleEvaluation, b *Broker) {
	u := &b.UDP
	if !c.meetsThreshold(b.Name, u.DroppedFraction > 0.001, u.DroppedFraction > 0.0002) {
		return
	}
	p := Problem{
		Broker:           b.Name,
		Description:      fmt.Sprintf("the kernel of %s drops %s of its datagrams", b.Name, formatPercent(u.DroppedFraction)),
		Impact:           "QUIC clients retransmit and slow down. Nothing is lost.",
		Advice:           "Raise the socket buffer limit as root on " + b.Name + ". The broker needs no restart.",
		SuggestedCommand: fmt.Sprintf("sysctl -w net.core.rmem_max=%d", u.RequestedBufferBytes),
		Evidence: []string{fmt.Sprintf("its socket buffers have %s of the requested %s",
			formatBytes(u.BufferBytes), formatBytes(u.RequestedBufferBytes))},
	}
	if u.BufferBytes >= u.RequestedBufferBytes {
		p.Advice = "Datagrams arrive faster than the broker can read them. Add CPUs and listeners."
		p.SuggestedCommand = "felix top"
	}
	c.raise(p)
}

// adviseSettingChange sets the problem's advice and command. They tell the operator to change a
// setting on broker b and reload the configuration.
func (p *Problem) adviseSettingChange(b *Broker, key string, value any) {
	p.Advice = fmt.Sprintf("Set `%s: %v` in the configuration file of %s, then run there:", key, value, b.Name)
	p.SuggestedCommand = "felixd reload"
}

func checkNearLimit(c *ruleEvaluation, b *Broker) {
	for _, l := range b.Limits {
		subject := b.Name + " " + l.Resource
		usage := float64(l.Used) / float64(l.Max)
		if l.Max <= 0 || !c.meetsThreshold(subject, usage > 0.8, usage > 0.7) {
			continue
		}
		p := Problem{
			Subject:     subject,
			Broker:      b.Name,
			Description: fmt.Sprintf("%s has %s of at most %s %s", b.Name, formatNumber(l.Used), formatNumber(l.Max), l.Resource),
			Impact:      "At the limit, further " + l.Resource + " are rejected.",
		}
		if l.Used >= l.Max {
			p.Severity = SeverityActNow
			p.Impact = "Further " + l.Resource + " are rejected."
		}
		switch l.Setting {
		case "":
			p.Advice = "This limit is fixed. Delete the " + l.Resource + " that are not needed."
			if l.IsNeverFreed {
				p.Advice = "This limit is fixed, and deletions do not help. Plan to copy the streams to a new cluster."
			}
			p.SuggestedCommand = "felix stream ls"
		case MemoryBudgetSetting:
			p.Advice = "Delete the streams, groups and keys that are not needed, or raise " + MemoryBudgetSetting + " on " +
				b.Name + " and restart the broker."
			p.SuggestedCommand = "felix stream ls"
		case OpenFilesSetting:
			p.Advice = "Raise " + OpenFilesSetting + " in its systemd unit. To raise it until the next start, run as root on " +
				b.Name + ":"
			p.SuggestedCommand = fmt.Sprintf("prlimit --pid %d --nofile=%d", b.PID, 4*l.Max)
		default:
			p.adviseSettingChange(b, l.Setting, 2*max(l.Max, l.Used))
		}
		c.raise(p)
	}
}

func checkMemoryFull(c *ruleEvaluation, b *Broker) {
	m := &b.Memory
	if m.WaitingPublishers == 0 {
		return
	}
	p := Problem{
		Broker: b.Name,
		Description: fmt.Sprintf("publishes wait for memory on %s; %s holds %s of %s",
			b.Name, m.TopClient, formatBytes(m.TopClientBytes), formatBytes(m.PublishInFlightLimitBytes)),
		Impact: fmt.Sprintf("The broker has stopped reading from %s. Nothing is lost.",
			formatCount(m.WaitingPublishers, "publisher")),
		Advice:           "Raise memory_budget and publish_inflight_bytes on " + b.Name + ", check them, and restart the broker.",
		SuggestedCommand: "felixd config check",
	}
	if m.TopTenant != "" {
		p.Description += fmt.Sprintf("; tenant %s uses the most memory, %s of %s",
			m.TopTenant, formatBytes(m.TopTenantBytes), formatBytes(m.BudgetBytes))
	}
	suggestedMiB := min(4*m.PublishInFlightLimitBytes, m.BudgetBytes/4) >> 20
	if suggestedMiB > m.PublishInFlightLimitBytes>>20 {
		p.adviseSettingChange(b, "publish_inflight_bytes", fmt.Sprintf("%dMiB", suggestedMiB))
	}
	c.raise(p)
}

func checkClientRejected(c *ruleEvaluation, b *Broker) {
	for _, r := range b.AuthRejections {
		subject := r.Tenant + "/" + r.Client
		if r.SinceLastRejection >= 20 || !c.meetsThreshold(subject, r.Count >= 10, r.Count >= 3) {
			continue
		}
		tenant := StreamName{Tenant: r.Tenant}
		p := Problem{
			Subject:          subject,
			StreamName:       tenant,
			Description:      fmt.Sprintf("%s was rejected %s times in a minute", r.Client, formatNumber(r.Count)),
			Impact:           "Its requests fail: " + r.Reason + ".",
			Advice:           "Give the client a valid key, or stop it. The command lists the keys and their expiry.",
			SuggestedCommand: tenant.formatCLICommand("key ls", ""),
		}
		if !strings.Contains(r.Client, r.Principal) {
			p.Description += ", as " + r.Principal
		}
		if r.Evicted {
			p.Advice = "Stop the program at this address, or block the address in the firewall."
			p.SuggestedCommand = "ss --tcp --udp --numeric"
		} else if r.Tenant == "" {
			p.Advice = "Give the client a valid key, or stop it. The audit log lists its attempts."
			p.SuggestedCommand = "felix audit --all"
		} else if r.Action != "" {
			p.Advice = "If the client should have the permission, this command shows how to grant it."
			p.SuggestedCommand = tenant.formatCLICommand("access why", "", r.Principal, r.Action, r.Object)
		}
		c.raise(p)
	}
}
