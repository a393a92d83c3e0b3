package httpdata

import (
	"strings"
	"testing"

	"felix/wal/record"
)

func TestResponsesTruncateLargeAttributes(t *testing.T) {
	half := strings.Repeat("v", maxShownAttributeBytes/2)
	one, _ := record.AddHeader(nil, "a", half)
	two, _ := record.AddHeader(one, "b", half)
	for i, test := range []struct {
		key         string
		headers     record.Headers
		isTruncated bool
	}{{half + half, one, false}, {half + half + "k", one, true}, {half + half, two, true}} {
		c := NewRecordContent(record.Meta{}, []byte(test.key), test.headers, nil)
		if c.AttributesTruncated != test.isTruncated || *c.Key != half+half || len(c.Headers) != 1 ||
			c.Headers["a"] != half {
			t.Errorf("case %d: %d bytes of key, %d headers, truncated: %v", i, len(*c.Key), len(c.Headers),
				c.AttributesTruncated)
		}
	}
}
