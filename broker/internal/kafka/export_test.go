package kafka

import (
	"context"

	"github.com/twmb/franz-go/pkg/kmsg"
)

// Constants for the tests of hostile requests.
const (
	EntryBytes        = entryBytes
	MaxRequestEntries = maxRequestEntries
	MaxStringBytes    = maxStringBytes
)

// OfferedAPIs returns the table of APIs, sorted by key.
func OfferedAPIs() []kmsg.ApiVersionsResponseApiKey {
	response, _ := new(conn).apiVersions(context.Background(), kmsg.NewPtrApiVersionsRequest())
	return response.ApiKeys
}

// CountEntries returns the result of request.countEntries for a body.
func CountEntries(key, version int16, body []byte) (int, error) {
	r := request{api: apisByKey[kmsg.Key(key)], version: version}
	r.flexible = version >= r.api.firstFlexibleVersion
	return r.countEntries(body, maxRequestEntries)
}
