package main

import (
	"fmt"
	"strconv"

	"github.com/dustin/go-humanize"

	"felix/broker/api"
)

// kafkaGroupRow returns the row of `felix group ls` for a Kafka group, which has neither leases nor dead letters.
func kafkaGroupRow(g api.Group) []string {
	return []string{
		g.Group, "partition", strconv.Itoa(g.Members), humanize.Comma(int64(g.Lag)), "-", "-", "-", "-",
		formatOldestAge(g.OldestUnprocessedTime), "-", humanize.Comma(int64(g.LostRecords)),
	}
}

// printKafkaGroup prints the state of a Kafka group, and its committed offset and lag in each partition.
func (a *app) printKafkaGroup(g api.Group, stream, brokerAddr string) error {
	summary := [][]string{
		{"group", g.Group}, {"stream", stream}, {"broker", brokerAddr}, {"state", g.KafkaState},
		{"members", strconv.Itoa(g.Members)},
	}
	if err := printTable(a.stdout, nil, summary); err != nil {
		return err
	}
	fmt.Fprintln(a.stdout)
	if len(g.Shards) == 0 {
		_, err := fmt.Fprintln(a.stdout, "The group has not committed an offset for this stream.")
		return err
	}
	newRow := func(partition, committed, end string, counts api.GroupCounts) []string {
		return []string{
			partition, committed, end, humanize.Comma(int64(counts.Lag)), formatOldestAge(counts.OldestUnprocessedTime),
			humanize.Comma(int64(counts.LostRecords)),
		}
	}
	var rows [][]string
	for _, s := range g.Shards {
		rows = append(rows, newRow(fmt.Sprint(s.Shard), fmt.Sprint(s.Position), fmt.Sprint(s.Tail), s.GroupCounts))
	}
	if len(rows) > 1 {
		rows = append(rows, newRow("all", "", "", g.GroupCounts))
	}
	return printTable(a.stdout, []string{"PARTITION", "COMMITTED", "END", "LAG", "OLDEST", "LOST"}, rows)
}
