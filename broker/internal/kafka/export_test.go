package kafka

import "github.com/twmb/franz-go/pkg/kmsg"

// Constants for the tests of hostile requests.
const (
	EntryBytes        = entryBytes
	MaxRequestEntries = maxRequestEntries
	MaxStringBytes    = maxStringBytes
)

// CountEntries returns the result of request.CountEntries for a body.
func CountEntries(key, version int16, body []byte) (int, error) {
	r := request{API: apisByKey[kmsg.Key(key)], Version: version}
	message := kmsg.RequestForKey(key)
	message.SetVersion(version)
	r.Flexible = message.IsFlexible()
	return r.CountEntries(body, maxRequestEntries)
}
