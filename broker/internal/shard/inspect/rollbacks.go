package inspect

import (
	"context"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/route"
	"felix/wal/record"
)

var rollbacksCall = route.Method[struct{}, RollbackHistory]{Name: "rollbacks"}

func init() { shard.Handle(&rollbacksCall, serveRollbacks) }

// A RollbackHistory has the confirmed high watermark of a shard, and all rollbacks that precede a record below it.
type RollbackHistory struct {
	End       record.Offset   `json:"end"`
	Rollbacks model.Rollbacks `json:"rollbacks,omitzero"`
}

// Rollbacks returns the history of a durable shard. It blocks on the shard's leader and a quorum. If the leader has an
// earlier build, the error wraps route.ErrUnknownMethod.
func Rollbacks(ctx context.Context, s *shard.Shard) (RollbackHistory, error) {
	return rollbacksCall.Call(ctx, s.Target(), struct{}{})
}

func serveRollbacks(ctx context.Context, s *shard.Shard, q struct{}) (h RollbackHistory, err error) {
	h.End, err = s.LinearizableHighWatermarkOffCore(ctx)
	if err != nil {
		return h, err
	}
	h.Rollbacks, err = OnLoop(func(s *shard.Shard, _ struct{}) model.Rollbacks { return s.Rollbacks().List() })(ctx, s, q)
	return h, err
}
