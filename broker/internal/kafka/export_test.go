package kafka

import "github.com/twmb/franz-go/pkg/kmsg"

// Constants for the tests of hostile requests.
const (
	EntryBytes        = entryBytes
	MaxRequestEntries = maxRequestEntries
	MaxStringBytes    = maxStringBytes
)

// CountEntries returns the result of request.countEntries for a body.
func CountEntries(key, version int16, body []byte) (int, error) {
	r := request{api: apisByKey[kmsg.Key(key)], version: version}
	message := kmsg.RequestForKey(key)
	message.SetVersion(version)
	r.flexible = message.IsFlexible()
	return r.countEntries(body, maxRequestEntries)
}
