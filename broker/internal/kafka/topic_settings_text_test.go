package kafka_test

import (
	"fmt"
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"

	felixbroker "felix/broker"
	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/internal/objstore/storetest"
	"felix/broker/unstable"
	"felix/netio/memnet"
	"felix/wal"
)

const maxLong = "9223372036854775807"

// settingTexts holds valid values of every topic setting: defaults, limits, and texts that are not canonical.
var settingTexts = map[string][]string{
	"cleanup.policy": {
		"delete", "compact", "delete,compact", "compact,delete", "compact, delete", "delete,delete", "", " ",
	},
	"compression.gzip.level":                  {"-1", "09"},
	"compression.lz4.level":                   {"9", "+1"},
	"compression.type":                        {"producer", "uncompressed", " zstd"},
	"compression.zstd.level":                  {"3", "-0"},
	"delete.retention.ms":                     {"86400000", "0", "1", maxLong, "010"},
	"errors.deadletterqueue.group.enable":     {"false", "True"},
	"file.delete.delay.ms":                    {"60000", "0\n"},
	"flush.messages":                          {maxLong, "1", "01", "2"},
	"flush.ms":                                {maxLong, "0", "00", "1500"},
	"follower.replication.throttled.replicas": {"", "*", "1:2, 0:1,1:2"},
	"index.interval.bytes":                    {"4096", "0"},
	"leader.replication.throttled.replicas":   {"", " * "},
	"local.retention.bytes":                   {"-2", "-1", "0", "1", maxLong},
	"local.retention.ms":                      {"-2", "-1", "0", "999", "1500", maxLong},
	"max.compaction.lag.ms":                   {maxLong, "1", "9223372036854775806"},
	"max.decompressed.message.bytes":          {"2147483639", "1"},
	"max.message.bytes":                       {"16777216", "0", "1", "2147483647"},
	"message.timestamp.after.max.ms":          {maxLong, "0"},
	"message.timestamp.before.max.ms":         {maxLong, "+" + maxLong},
	"message.timestamp.type":                  {"CreateTime", "LogAppendTime", "LogAppendTime "},
	"min.cleanable.dirty.ratio":               {"0.5", "0.50", ".5", "0", "0.0", "1.0", "1E-2", " 0.1"},
	"min.compaction.lag.ms":                   {"0", "1", maxLong},
	"min.insync.replicas":                     {"1", "2"},
	"preallocate":                             {"false", "TRUE"},
	"remote.copy.lag.bytes":                   {"-1", "0"},
	"remote.copy.lag.ms":                      {"0", "-1"},
	"remote.log.copy.disable":                 {"false", "FALSE"},
	"remote.log.delete.on.disable":            {"false", "False"},
	"remote.storage.enable":                   {"false", "true", "TRUE"},
	"retention.bytes":                         {"-1", "-2", "0", "1", maxLong, "-9223372036854775808"},
	"retention.ms":                            {"-1", "0", "999", "1000", "1500", " 5 ", "3153600000001", maxLong},
	"segment.bytes":                           {"1073741824", "1048576"},
	"segment.index.bytes":                     {"10485760", "4"},
	"segment.jitter.ms":                       {"0", "1"},
	"segment.ms":                              {"604800000", "1"},
	"unclean.leader.election.enable":          {"false", "true"},
}

func TestSettingsReadBackAsWritten(t *testing.T) {
	t.Parallel()
	store := storetest.Dir(t)
	b := startBroker(t, func(c *felixbroker.Config) { c.ObjectStore.URL = store.URL() })
	a := topicAdmin{rawConn: b.dialRaw()}
	const set, remove = kmsg.IncrementalAlterConfigOpSet, kmsg.IncrementalAlterConfigOpDelete
	var names []string
	for _, config := range a.create("defaults", 1).Configs {
		names = append(names, config.Name)
	}
	if tested := slices.Sorted(maps.Keys(settingTexts)); !slices.Equal(tested, names) {
		t.Fatalf("settingTexts has %v, want %v", tested, names)
	}

	// Each topic has one text of each setting. Settings that exclude each other are in different groups.
	compaction := []string{"cleanup.policy", "min.compaction.lag.ms"}
	tiering := []string{"remote.storage.enable", "max.compaction.lag.ms"}
	topics := map[string][]string{}
	for _, omitted := range [][]string{compaction, tiering} {
		for i := range len(settingTexts["retention.ms"]) {
			topic := fmt.Sprint("topic", len(topics))
			for _, name := range names {
				if texts := settingTexts[name]; !slices.Contains(omitted, name) {
					topics[topic] = append(topics[topic], name+"="+texts[i%len(texts)])
				}
			}
		}
	}
	for topic, settings := range topics {
		created := a.create(topic, 1, settings...)
		a.want(fmt.Sprint("create with ", settings), created.ErrorCode, nil)
		for _, config := range created.Configs {
			isOwn := kmsg.ConfigSource(config.Source) == kmsg.ConfigSourceDynamicTopicConfig
			if setting := config.Name + "=" + *config.Value; isOwn != slices.Contains(settings, setting) {
				t.Errorf("CreateTopics returned %q with the source %d for %q", setting, config.Source, settings)
			}
		}
		a.wantSettings(topic, settings...)

		a.want("create", a.create("altered-"+topic, 1).ErrorCode, nil)
		half := len(settings) / 2
		a.want("alter", a.alter("altered-"+topic, set, settings[half:]...), nil)
		a.wantSettings("altered-"+topic, settings[half:]...)
		a.want("alter again", a.alter("altered-"+topic, set, settings[:half]...), nil)
	}
	b.restart()
	a.rawConn = b.dialRaw()
	for topic, settings := range topics {
		a.wantSettings(topic, settings...)
		a.wantSettings("altered-"+topic, settings...)
		a.want("remove", a.alter(topic, remove, names...), nil)
		a.wantSettings(topic)
	}
}

func TestNativeChangesReplaceOnlyTheirOwnTexts(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		b := startBroker(t)
		a := topicAdmin{rawConn: b.dialRaw()}
		patch := func(p catalog.Patch) {
			_, err := unstable.Catalog(b).Streams.Patch(testContext(t), "default", "default", "t", p)
			must(t, err)
		}
		const set = kmsg.IncrementalAlterConfigOpSet
		created := a.create("t", 1, "flush.messages=01", "flush.ms=500", "retention.bytes=0", "retention.ms=500")
		a.want("create", created.ErrorCode, nil)
		settings := b.producedStream("t").Settings()
		if want := (model.Retention{MaxAge: time.Second, MaxSizeBytes: 1}); settings.Retention != want {
			t.Errorf("the retention is %+v, want %+v", settings.Retention, want)
		}
		if got, want := settings.TopicConfig.Lines(), []string{"flush.messages=1", "flush.ms=500"}; !slices.Equal(got, want) {
			t.Errorf("native clients see %q, want %q", got, want)
		}

		patch(catalog.Patch{Update: func(s *model.Settings) error {
			s.Retention, s.FsyncMode = model.Retention{MaxAge: time.Minute, MaxSizeBytes: 1}, wal.None
			return nil
		}})
		a.wantSettings("t", "flush.ms=500", "retention.bytes=0", "retention.ms=60000")
		patch(catalog.Patch{Update: func(s *model.Settings) error {
			s.Retention = model.Retention{MaxSizeBytes: 1}
			return nil
		}})
		a.want("change another setting", a.alter("t", set, "cleanup.policy=delete, delete"), nil)
		a.wantSettings("t", "cleanup.policy=delete, delete", "flush.ms=500", "retention.bytes=0")

		a.want("write the effective value", a.alter("t", set, "retention.bytes=1"), nil)
		a.want("append", a.alter("t", kmsg.IncrementalAlterConfigOpAppend, "cleanup.policy=compact"), nil)
		a.wantSettings("t", "cleanup.policy=delete,compact", "flush.ms=500", "retention.bytes=1")
	})
}
