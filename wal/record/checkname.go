package record

import (
	"fmt"
	"math"
)

// MaxNameBytes is the maximum length of the name of a tenant, namespace, cache or consumer group.
const MaxNameBytes = 128

// MaxStreamNameBytes is the maximum length of the name of a stream. It is Kafka's limit for topic names.
const MaxStreamNameBytes = 249

// MaxPublisherBytes is the maximum length of the publisher name that is stored with a batch.
const MaxPublisherBytes = math.MaxUint8

// CheckName returns an error if name is not a valid name. kind, such as "tenant", describes the
// named object in the error. The broker, the client and the REST API all apply this rule.
//
// A name consists of ASCII letters, digits, dashes, underscores and dots. It has at most MaxNameBytes and
// begins with a letter or digit. The kind "stream" has the wider rule of Kafka's topic names: at most
// MaxStreamNameBytes and any first character, but neither "." nor "..".
func CheckName(kind, name string) error {
	isStream, maxBytes := kind == "stream", MaxNameBytes
	if isStream {
		maxBytes = MaxStreamNameBytes
	}
	if name == "" {
		return fmt.Errorf("%s name: it is empty; use 1 to %d letters, digits, dashes, underscores or dots", kind, maxBytes)
	}
	if len(name) > maxBytes {
		return fmt.Errorf("%s name of %d bytes, %q and so on: use at most %d", kind, len(name), name[:20], maxBytes)
	}
	if isStream && (name == "." || name == "..") {
		return fmt.Errorf("%s name %q: it has a special meaning in URLs; use another name", kind, name)
	}
	for i, c := range name {
		alnum := 'a' <= c && c <= 'z' || 'A' <= c && c <= 'Z' || '0' <= c && c <= '9'
		if alnum || (i > 0 || isStream) && (c == '-' || c == '_' || c == '.') {
			continue
		}
		if i == 0 && !isStream {
			return fmt.Errorf("%s name %q: it begins with %q; begin with a letter or digit", kind, name, c)
		}
		return fmt.Errorf("%s name %q: byte %d is %q; use letters, digits, - _ . only", kind, name, i, c)
	}
	return nil
}
