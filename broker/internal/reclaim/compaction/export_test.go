package compaction

import "felix/broker/internal/shard"

// MaxSparedAborts lets a test lower the limit.
var MaxSparedAborts = &maxSparedAborts

// RunDueJob runs the job that the shard needs now, if any, and waits for its end.
func (c *Cleaner) RunDueJob(w shard.HistoryWriter) error {
	t, _ := c.schedule(w, false)
	<-t.done
	return t.err
}
