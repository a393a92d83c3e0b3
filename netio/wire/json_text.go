package wire

import (
	"bytes"
	"encoding/base64"
	"encoding/json/jsontext"
)

const invalidBase64Message = "is not base64 with padding"

// base64Strict rejects nonzero padding bits, so that every byte string has exactly one encoding.
var base64Strict = base64.StdEncoding.Strict()

// decodeBase64 decodes text and appends the result to dst, which should have enough capacity. It
// returns false if text is not canonical padded base64.
func decodeBase64(dst, text []byte) ([]byte, bool) {
	// Go's decoder ignores line breaks, but other FLX1 implementations reject them.
	if bytes.IndexByte(text, '\n') >= 0 || bytes.IndexByte(text, '\r') >= 0 {
		return dst, false
	}
	out, err := base64Strict.AppendDecode(dst, text)
	return out, err == nil
}

// appendBase64 appends v to dst as a quoted base64 string.
func appendBase64(dst, v []byte) []byte {
	dst = append(dst, '"')
	dst = base64.StdEncoding.AppendEncode(dst, v)
	return append(dst, '"')
}

// appendJSONString appends s to dst as a JSON string. Like the published clients, it escapes only
// quotes, backslashes and control characters. Invalid UTF-8 is replaced with U+FFFD.
func appendJSONString(dst []byte, s string) []byte {
	dst, _ = jsontext.AppendQuote(dst, s) // The only error reports such a replacement.
	return dst
}
