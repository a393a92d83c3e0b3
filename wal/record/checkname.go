package record

import (
	"fmt"
	"math"
)

// MaxNameBytes is the maximum length of the name of a tenant, namespace, stream, cache or consumer
// group.
const MaxNameBytes = 128

// MaxPublisherBytes is the maximum length of the publisher name that is stored with a batch.
const MaxPublisherBytes = math.MaxUint8

// CheckName returns an error if name is not a valid name. kind, such as "stream", describes the
// named object in the error. The broker, the client and the REST API all apply this rule.
func CheckName(kind, name string) error {
	if name == "" {
		return fmt.Errorf("%s name: it is empty; use 1 to %d letters, digits, dashes, underscores or dots", kind, MaxNameBytes)
	}
	if len(name) > MaxNameBytes {
		return fmt.Errorf("%s name of %d bytes, %q and so on: use at most %d", kind, len(name), name[:20], MaxNameBytes)
	}
	for i, c := range name {
		alnum := 'a' <= c && c <= 'z' || 'A' <= c && c <= 'Z' || '0' <= c && c <= '9'
		if alnum || i > 0 && (c == '-' || c == '_' || c == '.') {
			continue
		}
		if i == 0 {
			return fmt.Errorf("%s name %q: it begins with %q; begin with a letter or digit", kind, name, c)
		}
		return fmt.Errorf("%s name %q: byte %d is %q; use letters, digits, - _ . only", kind, name, i, c)
	}
	return nil
}
