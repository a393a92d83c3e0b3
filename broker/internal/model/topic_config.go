package model

import (
	"maps"
	"slices"
	"strings"
)

// MaxTopicConfigBytes is the maximum length of a TopicConfig. All of Kafka's topic settings fit at once.
const MaxTopicConfigBytes = 2048

// A TopicConfig holds Kafka topic settings as lines of the form name=value, sorted by name. It is a string
// so that Settings stays comparable and immutable. The shards do not interpret it.
type TopicConfig string

// WrittenTextPrefix begins the names in a TopicConfig that are not settings. Such a line keeps the text that a Kafka
// client has written for the setting whose name follows, if the stream's settings cannot reproduce that text.
const WrittenTextPrefix = "written."

// Lines returns the settings in the form name=value, without the lines that begin with WrittenTextPrefix.
func (c TopicConfig) Lines() []string {
	isWrittenText := func(line string) bool { return strings.HasPrefix(line, WrittenTextPrefix) }
	return slices.DeleteFunc(strings.Fields(string(c)), isWrittenText)
}

// NewTopicConfig encodes settings. Names must not contain "=". Names and values must not contain white space.
func NewTopicConfig(settings map[string]string) TopicConfig {
	var b strings.Builder
	for _, name := range slices.Sorted(maps.Keys(settings)) {
		b.WriteString(name + "=" + settings[name] + "\n")
	}
	return TopicConfig(b.String())
}

// Map returns the settings by name, in a new map.
func (c TopicConfig) Map() map[string]string {
	settings := make(map[string]string)
	for line := range strings.Lines(string(c)) {
		name, value, _ := strings.Cut(strings.TrimSuffix(line, "\n"), "=")
		settings[name] = value
	}
	return settings
}
