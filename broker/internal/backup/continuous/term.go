package continuous

import (
	"context"
	"errors"
	"fmt"

	"felix/broker/internal/objstore/bucket"
	"felix/wal"
)

var (
	errNotController = temporaryError{errors.New("the leader of the catalog is changing; try again")}
	errNoQuorum      = errors.New("a quorum of the brokers is not reachable; check `felix cluster status`")
)

func noLeaderError(lane uint64) error {
	return temporaryError{fmt.Errorf("lane %d has no leader; check `felix cluster status`", lane)}
}

// A term is a period in which one broker controls the backup of one timeline.
type term struct {
	timeline bucket.Timeline
	raft     wal.Term // see cluster.LocalNode.LeadsCatalog
}

// timeline returns the cluster's timeline, which is zero unless the cluster is meant to have a continuous backup.
func (c *Config) timeline() bucket.Timeline { return c.Ownership.Record().Timeline }

// localTerm returns the current term if this broker is its controller, and otherwise zero.
func (c *Config) localTerm() term {
	timeline := c.timeline()
	raftTerm, leads := c.Node.LeadsCatalog()
	if timeline.IsZero() || !leads {
		return term{}
	}
	return term{timeline, raftTerm}
}

// writableTimeline returns the timeline to which this broker may write. It blocks unless the ownership is confirmed.
func (c *Config) writableTimeline(ctx context.Context) (bucket.Timeline, error) {
	if timeline, err := c.Ownership.Writable(); err == nil {
		return timeline, nil
	}
	return c.Ownership.Confirm(ctx)
}

func (c *Config) checkWritable(ctx context.Context, want bucket.Timeline) error {
	if c.timeline() != want {
		return temporaryError{fmt.Errorf("the timeline is changing from or to %s; try again", want)}
	}
	_, err := c.writableTimeline(ctx)
	return err
}
