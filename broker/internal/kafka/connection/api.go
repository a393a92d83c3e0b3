package connection

import (
	"math"
	"sync"

	"github.com/twmb/franz-go/pkg/kmsg"
)

// An API is a type of request that the broker offers.
type API struct {
	Key                    kmsg.Key
	minVersion, maxVersion int16

	BeforeAuth           bool            // the request needs no session
	IsExpensive          bool            // the response can be much larger than the request; see MaxExpensiveRequests
	firstFlexibleVersion int16           // derived from kmsg
	layouts              []func() layout // by version; derived from kmsg on first use
}

// NewAPI describes the given versions of an API.
func NewAPI(key kmsg.Key, minVersion, maxVersion int16) *API {
	entry := &API{Key: key, minVersion: minVersion, maxVersion: maxVersion}
	entry.firstFlexibleVersion = math.MaxInt16
	entry.layouts = make([]func() layout, maxVersion+1)
	message := key.Request()
	for version := maxVersion; version >= minVersion; version-- {
		entry.layouts[version] = sync.OnceValue(func() layout { return layoutOf(key, version) })
		message.SetVersion(version)
		if message.IsFlexible() {
			entry.firstFlexibleVersion = version
		}
	}
	return entry
}

func (a *API) Versions() kmsg.ApiVersionsResponseApiKey {
	return kmsg.ApiVersionsResponseApiKey{ApiKey: int16(a.Key), MinVersion: a.minVersion, MaxVersion: a.maxVersion}
}
