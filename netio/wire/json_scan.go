package wire

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"math/bits"
	"sync"
	"unicode/utf16"
	"unicode/utf8"
)

const (
	// maxObjectFields is the maximum number of fields in a decoded JSON object. More are an error.
	maxObjectFields = 64
	// maxJSONDepth is the maximum nesting depth of JSON arrays and objects. It limits the scanner's
	// recursion. Deeper nesting is an error.
	maxJSONDepth = 32
)

// A jsonObjectIndex lists the fields of a JSON object for lookup by name. It aliases the parsed text.
// The values are checked for JSON syntax but are not decoded.
type jsonObjectIndex struct {
	members     [maxObjectFields]jsonMember
	memberCount int // number of members in use
}

// A jsonMember is a field of a JSON object.
type jsonMember struct {
	name  []byte // unescaped, without quotes
	value []byte // JSON text
}

// objectIndexPool holds unused indexes, which take 3 KiB each.
var objectIndexPool = sync.Pool{New: func() any { return new(jsonObjectIndex) }}

// release drops the index's references to the parsed text and returns it to the pool.
func (o *jsonObjectIndex) release() {
	clear(o.members[:o.memberCount])
	objectIndexPool.Put(o)
}

// parse replaces the contents of o with the fields of the JSON object in text. It returns a
// description of the first syntax error, or "" on success.
func (o *jsonObjectIndex) parse(text []byte) string {
	o.memberCount = 0
	s := jsonScanner{text: text}
	s.skipSpace()
	if s.peek() != '{' {
		return "not a JSON object"
	}
	s.pos++
	s.skipSpace()
	if s.peek() == '}' {
		s.pos++
	} else {
		o.parseMembers(&s)
	}
	s.skipSpace()
	if s.errorText == "" && s.pos < len(text) {
		s.fail("unexpected data after the object")
	}
	return s.errorText
}

// parseMembers indexes the fields of a non-empty object and consumes its closing brace.
func (o *jsonObjectIndex) parseMembers(s *jsonScanner) {
	for s.errorText == "" {
		s.skipSpace()
		name := s.scanString()
		s.skipSpace()
		s.expect(':')
		s.skipSpace()
		from := s.pos
		s.skipValue(1)
		if s.errorText != "" {
			return
		}
		if o.memberCount == maxObjectFields {
			s.fail(fmt.Sprintf("object has more than %d fields", maxObjectFields))
			return
		}
		o.members[o.memberCount] = jsonMember{name: unescape(name), value: s.text[from:s.pos]}
		o.memberCount++
		s.skipSpace()
		if s.peek() == '}' {
			s.pos++
			return
		}
		s.expect(',')
	}
}

// find returns the JSON text of the named field, or nil if the field is absent or null. ok is false
// if the field appears more than once.
func (o *jsonObjectIndex) find(name string) (value []byte, ok bool) {
	found := false
	for i := range o.members[:o.memberCount] {
		if m := &o.members[i]; string(m.name) == name {
			if found {
				return nil, false
			}
			found, value = true, m.value
		}
	}
	if string(value) == "null" {
		return nil, true
	}
	return value, true
}

// A jsonScanner validates and skips over JSON text. It stops at the first syntax error and keeps
// its description in errorText.
type jsonScanner struct {
	text      []byte
	pos       int
	errorText string
}

// fail records a syntax error at the current position, unless an error is already recorded.
func (s *jsonScanner) fail(problem string) {
	if s.errorText == "" {
		s.errorText = fmt.Sprintf("at byte %d: %s", s.pos, problem)
	}
}

// peek returns the next byte, or 0 at the end of the input. A NUL byte is never valid JSON, so
// callers need not distinguish the two.
func (s *jsonScanner) peek() byte {
	if s.pos >= len(s.text) {
		return 0
	}
	return s.text[s.pos]
}

func (s *jsonScanner) skipSpace() {
	for s.pos < len(s.text) {
		switch s.text[s.pos] {
		case ' ', '\t', '\n', '\r':
			s.pos++
		default:
			return
		}
	}
}

// expect consumes the next byte if it is c, and records an error otherwise.
func (s *jsonScanner) expect(c byte) {
	if s.peek() != c {
		s.fail("want " + string(rune(c)))
		return
	}
	s.pos++
}

// skipValue validates and skips a JSON value. depth is the number of enclosing arrays and objects.
func (s *jsonScanner) skipValue(depth int) {
	if s.errorText != "" {
		return
	}
	switch c := s.peek(); {
	case c == '"':
		s.scanString()
	case c == '{' || c == '[':
		if depth >= maxJSONDepth {
			s.fail(fmt.Sprintf("arrays and objects are nested more than %d levels deep", maxJSONDepth))
			return
		}
		s.pos++
		s.skipComposite(c == '{', depth+1)
	case c == '-' || c >= '0' && c <= '9':
		s.skipNumber()
	case c == 't':
		s.skipLiteral("true")
	case c == 'f':
		s.skipLiteral("false")
	case c == 'n':
		s.skipLiteral("null")
	default:
		s.fail("want a value")
	}
}

// skipComposite validates and skips the rest of an object or array, after its opening bracket.
func (s *jsonScanner) skipComposite(isObject bool, depth int) {
	end := byte(']')
	if isObject {
		end = '}'
	}
	s.skipSpace()
	if s.peek() == end {
		s.pos++
		return
	}
	for s.errorText == "" {
		s.skipSpace()
		if isObject {
			s.scanString()
			s.skipSpace()
			s.expect(':')
			s.skipSpace()
		}
		s.skipValue(depth)
		s.skipSpace()
		if s.errorText == "" && s.peek() == end {
			s.pos++
			return
		}
		s.expect(',')
	}
}

func (s *jsonScanner) skipLiteral(want string) {
	end := s.pos + len(want)
	if end > len(s.text) || string(s.text[s.pos:end]) != want {
		s.fail("want a value")
		return
	}
	s.pos = end
}

func (s *jsonScanner) skipNumber() {
	if s.peek() == '-' {
		s.pos++
	}
	if s.peek() == '0' {
		s.pos++
	} else if !s.skipDigits() {
		return
	}
	if s.peek() == '.' {
		s.pos++
		if !s.skipDigits() {
			return
		}
	}
	if c := s.peek(); c == 'e' || c == 'E' {
		s.pos++
		if c := s.peek(); c == '+' || c == '-' {
			s.pos++
		}
		s.skipDigits()
	}
}

// skipDigits skips a run of decimal digits. If there is no digit, it records an error and returns
// false.
func (s *jsonScanner) skipDigits() bool {
	from := s.pos
	for c := s.peek(); c >= '0' && c <= '9'; c = s.peek() {
		s.pos++
	}
	if s.pos == from {
		s.fail("want a digit")
	}
	return s.pos > from
}

// scanString consumes a JSON string and returns its contents, without the quotes and still escaped.
// It validates every escape, so the result is safe to pass to unescape.
func (s *jsonScanner) scanString() []byte {
	if s.errorText != "" {
		return nil
	}
	if s.peek() != '"' {
		s.fail(`want "`)
		return nil
	}
	s.pos++
	from := s.pos
	for {
		pos := skipUnescapedChars(s.text, s.pos)
		s.pos = pos
		if pos == len(s.text) {
			break
		}
		switch s.text[pos] {
		case '"':
			s.pos++
			return s.text[from:pos]
		case '\\':
			_, size := decodeEscape(s.text[pos:])
			if size == 0 {
				s.fail("invalid escape in string")
				return nil
			}
			s.pos += size
		default:
			s.fail("unescaped control character in string")
			return nil
		}
	}
	s.fail("unterminated string")
	return nil
}

// skipUnescapedChars returns the index of the first quote, backslash or control character at or
// after pos, or len(text) if there is none.
//
// Payloads are long strings without escapes, so it tests 8 bytes at a time with a bit mask in which
// the top bit of every matching byte is set. False positives occur only above a true match, so the
// lowest set bit is exact.
func skipUnescapedChars(text []byte, pos int) int {
	const ones, tops = 0x0101010101010101, 0x8080808080808080
	for ; pos+8 <= len(text); pos += 8 {
		v := binary.LittleEndian.Uint64(text[pos:])
		quote, escape := v^ones*'"', v^ones*'\\'
		if found := ((v-ones*' ')&^v | (quote-ones)&^quote | (escape-ones)&^escape) & tops; found != 0 {
			return pos + bits.TrailingZeros64(found)/8
		}
	}
	for pos < len(text) && text[pos] >= ' ' && text[pos] != '"' && text[pos] != '\\' {
		pos++
	}
	return pos
}

// decodeEscape decodes the JSON escape sequence at the start of b and returns its rune and length.
// size is 0 if the escape is invalid, which includes an unpaired UTF-16 surrogate.
func decodeEscape(b []byte) (r rune, size int) {
	if len(b) < 2 {
		return 0, 0
	}
	switch b[1] {
	case '"', '\\', '/':
		return rune(b[1]), 2
	case 'b':
		return '\b', 2
	case 'f':
		return '\f', 2
	case 'n':
		return '\n', 2
	case 'r':
		return '\r', 2
	case 't':
		return '\t', 2
	case 'u':
	default:
		return 0, 0
	}
	r, ok := parseHex4(b[2:])
	if !ok {
		return 0, 0
	}
	if !utf16.IsSurrogate(r) {
		return r, 6
	}
	if len(b) < 12 || b[6] != '\\' || b[7] != 'u' {
		return 0, 0
	}
	low, ok := parseHex4(b[8:])
	r = utf16.DecodeRune(r, low)
	if !ok || r == utf8.RuneError {
		return 0, 0
	}
	return r, 12
}

// parseHex4 parses the four hexadecimal digits at the start of b.
func parseHex4(b []byte) (r rune, ok bool) {
	if len(b) < 4 {
		return 0, false
	}
	for _, c := range b[:4] {
		switch {
		case c >= '0' && c <= '9':
			c -= '0'
		case c >= 'a' && c <= 'f':
			c -= 'a' - 10
		case c >= 'A' && c <= 'F':
			c -= 'A' - 10
		default:
			return 0, false
		}
		r = r<<4 | rune(c)
	}
	return r, true
}

// unescape decodes the escapes in a string that scanString has validated. If there are none, it
// returns raw without copying.
func unescape(raw []byte) []byte {
	i := bytes.IndexByte(raw, '\\')
	if i < 0 {
		return raw
	}
	return appendUnescaped(append(make([]byte, 0, len(raw)), raw[:i]...), raw[i:])
}

func appendUnescaped(dst, raw []byte) []byte {
	for i := 0; i < len(raw); {
		if raw[i] != '\\' {
			dst = append(dst, raw[i])
			i++
			continue
		}
		r, size := decodeEscape(raw[i:])
		dst = utf8.AppendRune(dst, r)
		i += size
	}
	return dst
}

// forEachElement calls visit with the JSON text of each element of the array in text, until visit
// returns false. text must already be validated. It returns the number of elements visited.
func forEachElement(text []byte, visit func(i int, raw []byte) bool) int {
	s := jsonScanner{text: text, pos: 1}
	s.skipSpace()
	if s.peek() == ']' {
		return 0
	}
	for i := 0; ; i++ {
		s.skipSpace()
		from := s.pos
		s.skipValue(0)
		if !visit(i, text[from:s.pos]) {
			return i + 1
		}
		s.skipSpace()
		if s.peek() != ',' {
			return i + 1
		}
		s.pos++
	}
}
