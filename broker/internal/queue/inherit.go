package queue

import (
	"context"

	"felix/broker/internal/base/model"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/shard"
	"felix/core"
)

// isAddedShard reports whether s was added after the creation of its stream.
func isAddedShard(s *shard.Shard) bool { return s.Index() >= s.Stream().InitialShardCount() }

// fetchSettings handles a request that would create its group in an added shard. The command that added the shard
// may not have copied the group's settings yet, so fetchSettings reads them from shard 0 and passes them to inherit,
// on the loop. After a failure it finishes the request instead. It does not block.
func (h *Header) fetchSettings(inherit func(*core.Loop, queuestate.Config)) {
	s, describe := h.shard, &Admin{Header: Header{Group: h.Group}, Op: Describe}
	s.Log().Scheduler.Spawn(func() {
		ctx, cancel := context.WithTimeout(context.Background(), handoverTimeout)
		defer cancel()
		err := describe.CallLeaderOffCore(ctx, s.Stream().Shards()[0])
		_ = s.Host().Loop().PostOffCore(core.Func(func(l *core.Loop) {
			switch {
			case s.Closed():
				h.finish(l, model.StreamDeleted)
			case err != nil || describe.Outcome != model.Succeeded:
				h.finish(l, model.NoLeader)
			default:
				inherit(l, describe.Info.Config)
			}
		}))
	})
}

// inherit gives the poll's group the settings of shard 0, and then submits the poll again.
func (r *Poll) inherit(l *core.Loop, config queuestate.Config) {
	if gs := groupsOf(r.shard); config.IsDefault() || gs != nil && gs.store.Group(r.Group) != nil {
		Submit(l, r.shard, r)
		return
	}
	configure := &Admin{Header: Header{Group: r.Group}, Op: Configure, Config: config}
	configure.Done = CompleterFunc(func(l *core.Loop) {
		if configure.Outcome != model.Succeeded {
			r.Status = configure.Status
			r.finish(l, configure.Outcome)
			return
		}
		Submit(l, r.shard, r)
	})
	Submit(l, r.shard, configure)
}
