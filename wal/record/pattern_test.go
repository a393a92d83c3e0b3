package record

import (
	"path"
	"strings"
	"testing"
)

func TestCheckPattern(t *testing.T) {
	for pattern, valid := range map[string]bool{
		"*": true, "orders.*": true, "*.eu": true, "orders": true, "a**b": true, "_*": true, ".*": true,
		"": false, "orders.>": false, "..": false, "a?": false, "a/*": false, strings.Repeat("*", 250): false,
	} {
		if err := CheckPattern(pattern); (err == nil) != valid {
			t.Errorf("CheckPattern(%q) = %v, want valid = %v", pattern, err, valid)
		}
	}
}

// Names have no slashes, so path.Match implements the same rule.
func FuzzMatchPattern(f *testing.F) {
	for pattern := range strings.FieldsSeq("* orders orders* orders.* *.eu orders.*.paid a*a *a*a* a**b") {
		for name := range strings.FieldsSeq("orders orders. orders.eu orders.eu.paid orders.paid a aa ab aba") {
			f.Add(pattern, name)
		}
	}
	f.Fuzz(func(t *testing.T, pattern, name string) {
		if CheckPattern(pattern) != nil || CheckName("stream", name) != nil {
			return
		}
		want, _ := path.Match(pattern, name)
		if got := MatchPattern(pattern, name); got != want || got && !strings.HasPrefix(name, PatternPrefix(pattern)) {
			t.Errorf("MatchPattern(%q, %q) = %v, want %v", pattern, name, got, want)
		}
	})
}
