package changelog

import (
	"felix/broker/internal/base/model"
	"felix/broker/internal/shard/lane"
)

func (cl *Log) Machine(kind Kind) StateMachine { return cl.stateMachines[kind] }
func (cl *Log) Writer() *lane.Writer           { return cl.writer }
func (cl *Log) Trim()                          { cl.trim() }
func (cl *Log) IsCopying() bool                { return cl.rewrite.copying }
func (cl *Log) StageNoOp()                     { cl.bufferChange(model.SlotNoOp, nil) }

// SaveDeletion records a deletion and saves its time, as a checkpoint does.
func (cl *Log) SaveDeletion(micros int64) error {
	cl.rewrite.recordDeletion(micros)
	return cl.saveOldestDeletion()
}
