package kafka

import "github.com/twmb/franz-go/pkg/kmsg"

// Constants for the tests of hostile requests.
const (
	EntryBytes        = entryBytes
	MaxRequestEntries = maxRequestEntries
	MaxStringBytes    = maxStringBytes
)

// OfferedAPIs returns the table of APIs, sorted by key.
var OfferedAPIs = offeredAPIs

// TopicSettingNames returns the names of all topic settings, sorted.
func TopicSettingNames() (names []string) {
	for _, setting := range topicSettings {
		names = append(names, setting.name)
	}
	return names
}

// CountEntries returns the result of request.countEntries for a body.
func CountEntries(key, version int16, body []byte) (int, error) {
	r := request{api: apisByKey[kmsg.Key(key)], version: version}
	r.flexible = version >= r.api.firstFlexibleVersion
	return r.countEntries(body, maxRequestEntries)
}
