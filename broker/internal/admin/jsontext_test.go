package admin

import (
	"strings"
	"testing"
)

func TestValuesOfABodyAreLimited(t *testing.T) {
	for text, wantOK := range map[string]bool{
		`["\\"` + strings.Repeat(`,0`, maxBodyValues-1) + `]`: true,
		`["\\"` + strings.Repeat(`,0`, maxBodyValues) + `]`:   false,
		`["\"` + strings.Repeat(`,0`, maxBodyValues) + `"]`:   true,
	} {
		if err := checkJSONValueCount([]byte(text)); (err == nil) != wantOK {
			t.Errorf("%.12s with %d bytes: %v", text, len(text), err)
		}
	}
}
