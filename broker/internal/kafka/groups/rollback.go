package groups

// renewEpochs gives the current leader epoch to the offsets that were committed before a restore or a recovery of their
// stream. offsets is a result of g.offsets.
//
// Such an offset stays valid, because the stream skips the offsets of its lost records. With its old epoch, a consumer
// would go back to the start of the partition.
func (g *group) renewEpochs(offsets []PartitionOffset) {
	for i := range offsets {
		o := &offsets[i]
		stored := g.topics[o.Stream.Config.Name].partitions[o.Index]
		epoch := HistoryEpoch(o.Stream)
		if stored.incarnation != o.Stream.Incarnation() && IsOtherHistory(o.LeaderEpoch, epoch) {
			o.LeaderEpoch = epoch
		}
	}
}
