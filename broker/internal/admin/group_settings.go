package admin

import (
	"fmt"
	"time"

	"felix/broker/api"
	"felix/broker/internal/queue/queuestate"
)

// addGroupSettings gives g the settings that one of its shards has, unless an earlier shard had settings.
func addGroupSettings(g *api.Group, config *queuestate.Config) {
	if g.MaxInFlight != 0 || g.RetryDelays != nil || g.Ordering != "" || g.MaxAttempts != 0 || g.Lease != "" {
		return
	}
	g.MaxInFlight = config.MaxInFlight
	g.MaxAttempts = config.MaxAttempts
	for _, delay := range config.RetryDelays {
		g.RetryDelays = append(g.RetryDelays, zeroUnitTrimmer.Replace(delay.String()))
	}
	if config.Lease != 0 {
		g.Lease = zeroUnitTrimmer.Replace(config.Lease.String())
	}
	if config.Ordering == queuestate.OrderingKey {
		g.Ordering = "key"
		g.OnDeadLetter = "continue"
	}
	if config.BlockOnDeadLetter {
		g.OnDeadLetter = "block"
	}
}

func hasGroupSettings(body *api.GroupRequest) bool {
	return body.MaxInFlight != nil || body.RetryDelays != nil || body.Ordering != "" || body.OnDeadLetter != "" ||
		body.MaxAttempts != nil || body.Lease != ""
}

// patchGroupConfig replaces the settings that are present in body. It fails if a value cannot be parsed.
func patchGroupConfig(config *queuestate.Config, body *api.GroupRequest) error {
	switch body.Ordering {
	case "":
	case "none":
		config.Ordering = queuestate.OrderingNone
		config.BlockOnDeadLetter = false
	case "key":
		config.Ordering = queuestate.OrderingKey
	default:
		return fmt.Errorf("ordering is %q; give none or key", body.Ordering)
	}
	switch body.OnDeadLetter {
	case "":
	case "block", "continue":
		config.BlockOnDeadLetter = body.OnDeadLetter == "block"
	default:
		return fmt.Errorf("on_dead_letter is %q; give block or continue", body.OnDeadLetter)
	}
	if body.MaxInFlight != nil {
		config.MaxInFlight = *body.MaxInFlight
	}
	if body.MaxAttempts != nil {
		config.MaxAttempts = *body.MaxAttempts
	}
	if body.Lease != "" {
		lease, err := time.ParseDuration(body.Lease)
		if err != nil {
			return fmt.Errorf("lease is %q; give a duration such as 30s or 5m", body.Lease)
		}
		config.Lease = lease
	}
	if body.RetryDelays == nil {
		return nil
	}
	config.RetryDelays = nil
	for _, text := range *body.RetryDelays {
		delay, err := time.ParseDuration(text)
		if err != nil || delay < 0 || len(*body.RetryDelays) > queuestate.MaxRetryDelays {
			return fmt.Errorf("retry_delays is %q; give up to %d durations such as 1s, 10s and 1m",
				*body.RetryDelays, queuestate.MaxRetryDelays)
		}
		config.RetryDelays = append(config.RetryDelays, delay)
	}
	return nil
}
