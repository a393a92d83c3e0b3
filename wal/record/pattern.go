package record

import (
	"fmt"
	"strings"
)

// CheckPattern returns an error if pattern is not a valid pattern of stream names. A pattern is a name
// in which each * stands for any sequence of characters, including dots and the empty sequence.
func CheckPattern(pattern string) error {
	if CheckName("stream", strings.ReplaceAll(pattern, "*", "x")) == nil {
		return nil
	}
	return fmt.Errorf("invalid pattern %.*q: use a stream name of 1 to %d letters, digits, dashes, underscores "+
		"or dots in which * stands for any characters, such as orders.*",
		MaxStreamNameBytes, pattern, MaxStreamNameBytes)
}

// PatternPrefix returns the text with which every name that matches pattern begins.
func PatternPrefix(pattern string) string {
	prefix, _, _ := strings.Cut(pattern, "*")
	return prefix
}

// MatchPattern reports whether the whole name matches pattern. It neither allocates nor backtracks.
func MatchPattern(pattern, name string) bool {
	literal, pattern, hasWildcard := strings.Cut(pattern, "*")
	if !hasWildcard {
		return name == literal
	}
	name, found := strings.CutPrefix(name, literal)
	for found {
		literal, pattern, hasWildcard = strings.Cut(pattern, "*")
		if !hasWildcard {
			return strings.HasSuffix(name, literal)
		}
		_, name, found = strings.Cut(name, literal)
	}
	return false
}
