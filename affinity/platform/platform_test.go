package platform

import (
	"errors"
	"strings"
	"testing"
)

func TestCheckBrokerSupport(t *testing.T) {
	for _, goos := range []string{"linux", "darwin"} {
		if err := checkBrokerSupport(goos); err != nil {
			t.Errorf("%s: got %v, want nil", goos, err)
		}
	}
	err := checkBrokerSupport("windows")
	if !errors.Is(err, errors.ErrUnsupported) || !strings.Contains(err.Error(), "windows") {
		t.Errorf("windows: got %v, want an ErrUnsupported that names the platform", err)
	}
}
