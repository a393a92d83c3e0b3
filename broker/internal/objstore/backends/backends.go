// Package backends opens the object store that a URL names. It is separate from package objstore, so that the users of
// a store do not link the clouds' libraries.
package backends

import (
	"fmt"
	"time"

	"felix/broker/internal/objstore"
	"felix/broker/internal/objstore/azurestore"
	"felix/broker/internal/objstore/dirstore"
	"felix/broker/internal/objstore/s3store"
)

// Open returns a client, which the caller must close. It makes no request, so it succeeds while the store is down.
// elapsed is a monotonic clock. objstore.ParseURL describes url.
func Open(url string, elapsed func() time.Duration) (*objstore.Client, error) {
	location, err := objstore.ParseURL(url)
	if err != nil {
		return nil, fmt.Errorf("invalid URL of the object store; %w", err)
	}
	var backend objstore.Store
	switch location.Scheme {
	case objstore.SchemeS3:
		backend, err = s3store.New(location)
	case objstore.SchemeAzure:
		backend, err = azurestore.New(location)
	case objstore.SchemeFile:
		backend = dirstore.New(location.Prefix)
	default:
		backend, err = objstore.Registered(location)
	}
	if err != nil {
		return nil, fmt.Errorf("open object store %s: %w", location, err)
	}
	return objstore.NewClient(backend, location, elapsed), nil
}
