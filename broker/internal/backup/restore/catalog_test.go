package restore

import (
	"errors"
	"fmt"
	"testing"

	"felix/broker/internal/backup"
	"felix/core/compat"
)

func TestForgedCatalogIsCorrupt(t *testing.T) {
	for _, op := range []string{"create_stream", "access"} {
		b := Backup{
			supported: compat.Supported(),
			catalog:   fmt.Appendf(nil, `{"revision":2,"op":"snapshot","entries":[{"revision":1,"op":%q}]}`, op),
		}
		if err := b.loadCatalog(); !errors.Is(err, backup.ErrCorrupt) {
			t.Errorf("with an empty %s, got %v", op, err)
		}
	}
}
