package datadir

import (
	"testing"

	"felix/core/compat"
)

func TestClaimMarkerCanBeSetRepeatedly(t *testing.T) {
	d, err := Open(t.TempDir(), compat.Supported())
	if err != nil {
		t.Fatal(err)
	}
	defer d.Close()
	for _, isLost := range []bool{false, true, true, false} {
		if err := d.SetClaimLost(isLost); err != nil || d.IsClaimLost() != isLost {
			t.Errorf("the marker was not set to %v: %v", isLost, err)
		}
	}
}
