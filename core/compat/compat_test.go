package compat

import (
	"fmt"
	"strings"
	"testing"
)

func TestBuildMustSupportBothVersionsOfAFinalization(t *testing.T) {
	for state, want := range map[State]string{
		{14, 14}: "version is 14, but this build supports only 15 to 16; upgrade one release at a time",
		{14, 15}: "upgrade one release at a time",
		{15, 15}: "<nil>",
		{15, 16}: "<nil>",
		{16, 16}: "<nil>",
		{16, 17}: "version is 17, but this build supports only 15 to 16; install a newer release",
	} {
		if err := (Range{Min: 15, Max: 16}).Check(state); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%+v: got %v, want %q", state, err, want)
		}
	}
}
