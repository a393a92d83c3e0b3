package health

import (
	"fmt"
	"slices"
)

const (
	// maxUncompactedBytes is the size above which an uncompacted topic is a problem.
	maxUncompactedBytes = 1 << 30
	// minSummarizedUncompactedBytes is the size above which a broker reports its part of such a topic to the
	// other brokers. It is lower, because the topic's shards may have many leaders.
	minSummarizedUncompactedBytes = maxUncompactedBytes / 32
)

func checkTopicUncompacted(c *ruleEvaluation) {
	for i := range c.Streams {
		s := &c.Streams[i]
		if !s.Uncompacted {
			continue
		}
		subject := s.StreamName.String()
		if !c.meetsThreshold(subject, s.StoredBytes > maxUncompactedBytes, s.StoredBytes >= maxUncompactedBytes/4*3) {
			continue
		}
		c.raise(Problem{
			Subject:    subject,
			StreamName: s.StreamName,
			Description: fmt.Sprintf("topic %s asks for compaction, but keeps every record and holds %s",
				s.StreamName, formatBytes(s.StoredBytes)),
			Impact:           "felix does not compact topics. Its disk use and the time to restore from it keep growing.",
			Advice:           "Plan disk space for it. A trim or a retention limit can delete the latest value of a key.",
			SuggestedCommand: s.FormatCLICommand("stream info", "", s.Stream),
		})
	}
}

// uncompactedWarning returns a sentence to append to advice that deletes records of the named stream, or ""
// if the stream is not an uncompacted topic.
func (c *ruleEvaluation) uncompactedWarning(name StreamName) string {
	if !slices.ContainsFunc(c.Streams, func(s Stream) bool { return s.StreamName == name && s.Uncompacted }) {
		return ""
	}
	return " Note that this topic has cleanup.policy=compact, so its oldest records may hold current values."
}
