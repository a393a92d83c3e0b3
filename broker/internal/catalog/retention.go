package catalog

import (
	"context"
	"encoding/json"

	"felix/broker/internal/base/model"
	"felix/wal/record"
)

// This file stores the pause of retention and of compaction by key that follows a restore, or a loss of
// changes of the catalog (rollback.go).
//
// The pause is stored under entry.Optional.
//
// The same place stores the accepted default retention, which is the lowest default that may take effect. It is
// unlimited at first, so a catalog that has lost the value deletes nothing. A broker raises it to its configured
// default without asking, and lowers it only if that deletes no records or an operator resumes retention.

// optionalFields is the part of entry.Optional that this build knows.
type optionalFields struct {
	IsRetentionPaused *bool            `json:"retention_paused,omitempty"`
	MinOffset         record.Offset    `json:"min_offset,omitzero"` // see min_offset.go
	AcceptedRetention *model.Retention `json:"default_retention,omitempty"`
}

func encodeRetentionPause(isPaused bool) json.RawMessage {
	return mustMarshalJSON(optionalFields{IsRetentionPaused: &isPaused})
}

func (st *State) pauseRetention() {
	st.isRetentionPaused = true
	st.wasRestored = true
}

// applyOptional applies the known keys of an entry.Optional. It ignores any other content.
func (st *State) applyOptional(encoded json.RawMessage) {
	var fields optionalFields
	if len(encoded) == 0 || json.Unmarshal(encoded, &fields) != nil {
		return
	}
	if fields.IsRetentionPaused != nil {
		st.isRetentionPaused = *fields.IsRetentionPaused
		st.wasRestored = true
	}
	st.minOffset = max(st.minOffset, fields.MinOffset)
	if fields.AcceptedRetention != nil {
		st.acceptedRetention = *fields.AcceptedRetention
	}
}

// storedOptional returns the entry.Optional that recreates the fields of this file in a snapshot.
func (st *State) storedOptional() json.RawMessage {
	fields := optionalFields{MinOffset: st.minOffset}
	if st.isRetentionPaused || st.wasRestored {
		fields.IsRetentionPaused = &st.isRetentionPaused
	}
	if st.acceptedRetention != (model.Retention{}) {
		fields.AcceptedRetention = &st.acceptedRetention
	}
	if fields == (optionalFields{}) {
		return nil
	}
	return mustMarshalJSON(fields)
}

// publishRetentionPause runs before the hosts have any shard, and after each change of the state.
func (c *Catalog) publishRetentionPause() {
	for _, host := range c.cfg.Hosts {
		host.IsRetentionPaused.Store(c.state.isRetentionPaused)
		host.WasRestored.Store(c.state.wasRestored)
		host.AcceptedRetention.Store(new(c.state.acceptedRetention))
	}
}

// IsRetentionPaused reports whether retention and compaction by key are paused on this broker. It does not block.
func (c *Catalog) IsRetentionPaused() bool { return c.cfg.Hosts[0].IsRetentionPaused.Load() }

// ConfiguredRetention returns the default retention in this broker's configuration. StreamDefaults has the default that
// is in effect. It does not block.
func (c *Catalog) ConfiguredRetention() model.Retention { return c.cfg.Hosts[0].ConfiguredRetention() }

// ResumeRetention ends the pause on all brokers. It blocks on the disk, and in a cluster on the quorum.
func (c *Catalog) ResumeRetention(ctx context.Context) error {
	_, err := c.execute(ctx, func() (*entry, error) {
		if !c.state.isRetentionPaused {
			return nil, nil
		}
		return &entry{Op: opAudit, Optional: encodeRetentionPause(false)}, nil
	}, nil)
	return err
}

// UpdateAcceptedRetention replaces the accepted default retention with the result of update, which runs under the
// catalog's mutex. It blocks like ResumeRetention.
func (c *Catalog) UpdateAcceptedRetention(ctx context.Context, update func(model.Retention) model.Retention) error {
	_, err := c.execute(ctx, func() (*entry, error) {
		next := update(c.state.acceptedRetention)
		if next == c.state.acceptedRetention {
			return nil, nil
		}
		return &entry{Op: opAudit, Optional: mustMarshalJSON(optionalFields{AcceptedRetention: &next})}, nil
	}, nil)
	return err
}
