package admin

import (
	"errors"
	"fmt"
	"strconv"
	"unicode"
	"unicode/utf16"
	"unicode/utf8"
)

// checkJSONUnicode rejects JSON with invalid UTF-8 or an unpaired surrogate escape. encoding/json
// would replace either with U+FFFD, which changes keys and payloads and makes distinct ones equal.
func checkJSONUnicode(text []byte) error {
	if !utf8.Valid(text) {
		return errors.New("it is not valid UTF-8; send binary data in a base64 field")
	}
	const escapeBytes = len(`\u0000`)
	for i := 0; i < len(text); i++ {
		if text[i] != '\\' {
			continue
		}
		first := parseUnicodeEscape(text[i:])
		if !utf16.IsSurrogate(first) {
			i++ // skip the escaped character, which may be a backslash
			continue
		}
		second := parseUnicodeEscape(text[i+escapeBytes:])
		if utf16.DecodeRune(first, second) == unicode.ReplacementChar {
			return fmt.Errorf("byte %d starts an unpaired surrogate, which UTF-8 cannot encode; "+
				"send binary data in a base64 field", i)
		}
		i += 2*escapeBytes - 1
	}
	return nil
}

// maxBodyValues limits the array elements and object fields of a request body. encoding/json
// allocates about 30 times the size of a list of empty strings. The largest valid requests have a few
// hundred values.
const maxBodyValues = 2048

// checkJSONValueCount rejects JSON that has more than about maxBodyValues values, without decoding it.
// It counts the commas outside strings.
func checkJSONValueCount(text []byte) error {
	commas, inString := 0, false
	for i := 0; i < len(text); i++ {
		switch {
		case text[i] == '\\':
			i++ // skip the escaped character, which may be a quote
		case text[i] == '"':
			inString = !inString
		case text[i] == ',' && !inString:
			commas++
		}
	}
	if commas >= maxBodyValues {
		return fmt.Errorf("it has %d fields and list elements, and the limit is %d; send shorter lists",
			commas+1, maxBodyValues)
	}
	return nil
}

// parseUnicodeEscape returns the value of the \uXXXX escape that text starts with, or 0 if there is none.
func parseUnicodeEscape(text []byte) rune {
	if len(text) < 6 || text[0] != '\\' || text[1] != 'u' {
		return 0
	}
	value, err := strconv.ParseUint(string(text[2:6]), 16, 16)
	if err != nil {
		return 0
	}
	return rune(value)
}
