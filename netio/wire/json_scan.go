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
	// maxObjectFields bounds the fields of one object that is read by name. A further one is an error.
	maxObjectFields = 64
	// maxNesting bounds arrays and objects within each other. A deeper one is an error, so that the scanner's recursion is bounded.
	maxNesting = 32
)

// An objectIndex is the index of one JSON object: names and values as they stand in the text. It holds views of the text. Values are checked
// to be JSON, not more.
type objectIndex struct {
	members [maxObjectFields]member
	n       int
}

type member struct {
	name  []byte // unescaped, without quotes
	value []byte // raw
}

// objectIndexPool are those that no message is read with. One takes 3 KiB.
var objectIndexPool = sync.Pool{New: func() any { return new(objectIndex) }}

// release gives o back without its views.
func (o *objectIndex) release() {
	clear(o.members[:o.n])
	objectIndexPool.Put(o)
}

// parse reads the object that text consists of, replacing what o held. It returns what is wrong as a sentence, "" when nothing is.
func (o *objectIndex) parse(text []byte) string {
	o.n = 0
	s := scanner{text: text}
	s.skipSpace()
	if s.peek() != '{' {
		return "it is not a JSON object"
	}
	s.pos++
	s.skipSpace()
	if s.peek() == '}' {
		s.pos++
	} else {
		o.parseMembers(&s)
	}
	s.skipSpace()
	if s.problem == "" && s.pos < len(text) {
		s.fail("the object is over, want nothing more")
	}
	return s.problem
}

func (o *objectIndex) parseMembers(s *scanner) {
	for s.problem == "" {
		s.skipSpace()
		name := s.scanString()
		s.skipSpace()
		s.expect(':')
		s.skipSpace()
		from := s.pos
		s.skipValue(1)
		if s.problem != "" {
			return
		}
		if o.n == maxObjectFields {
			s.fail(fmt.Sprintf("an object may have %d fields, this one has more", maxObjectFields))
			return
		}
		o.members[o.n] = member{name: unescape(name), value: s.text[from:s.pos]}
		o.n++
		s.skipSpace()
		if s.peek() == '}' {
			s.pos++
			return
		}
		s.expect(',')
	}
}

// find returns the raw value of a field, nil when it is absent or null. ok is false when the field stands there twice.
func (o *objectIndex) find(name string) (value []byte, ok bool) {
	found := false
	for i := range o.members[:o.n] {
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

// A scanner walks JSON text. After the first problem, which is kept, it stands still.
type scanner struct {
	text    []byte
	pos     int
	problem string
}

func (s *scanner) fail(problem string) {
	if s.problem == "" {
		s.problem = fmt.Sprintf("at byte %d: %s", s.pos, problem)
	}
}

// peek returns the next byte, 0 at the end (a NUL is no part of JSON, so the two need no telling apart).
func (s *scanner) peek() byte {
	if s.pos >= len(s.text) {
		return 0
	}
	return s.text[s.pos]
}

func (s *scanner) skipSpace() {
	for s.pos < len(s.text) {
		switch s.text[s.pos] {
		case ' ', '\t', '\n', '\r':
			s.pos++
		default:
			return
		}
	}
}

func (s *scanner) expect(c byte) {
	if s.peek() != c {
		s.fail("want " + string(rune(c)))
		return
	}
	s.pos++
}

// skipValue walks over one value. depth is the number of arrays and objects around it.
func (s *scanner) skipValue(depth int) {
	if s.problem != "" {
		return
	}
	switch c := s.peek(); {
	case c == '"':
		s.scanString()
	case c == '{' || c == '[':
		if depth >= maxNesting {
			s.fail(fmt.Sprintf("arrays and objects may stand %d deep, these go deeper", maxNesting))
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

// skipComposite walks over the rest of an object or array whose opening bracket is behind.
func (s *scanner) skipComposite(isObject bool, depth int) {
	end := byte(']')
	if isObject {
		end = '}'
	}
	s.skipSpace()
	if s.peek() == end {
		s.pos++
		return
	}
	for s.problem == "" {
		s.skipSpace()
		if isObject {
			s.scanString()
			s.skipSpace()
			s.expect(':')
			s.skipSpace()
		}
		s.skipValue(depth)
		s.skipSpace()
		if s.problem == "" && s.peek() == end {
			s.pos++
			return
		}
		s.expect(',')
	}
}

func (s *scanner) skipLiteral(want string) {
	end := s.pos + len(want)
	if end > len(s.text) || string(s.text[s.pos:end]) != want {
		s.fail("want a value")
		return
	}
	s.pos = end
}

func (s *scanner) skipNumber() {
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

func (s *scanner) skipDigits() bool {
	from := s.pos
	for c := s.peek(); c >= '0' && c <= '9'; c = s.peek() {
		s.pos++
	}
	if s.pos == from {
		s.fail("want a digit")
	}
	return s.pos > from
}

// scanString walks over a string and returns it raw, without quotes. It has no escapes that unescaped cannot resolve.
func (s *scanner) scanString() []byte {
	if s.problem != "" {
		return nil
	}
	if s.peek() != '"' {
		s.fail(`want "`)
		return nil
	}
	s.pos++
	from := s.pos
	for {
		pos := skipPlain(s.text, s.pos)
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
				s.fail("bad escape in a string")
				return nil
			}
			s.pos += size
		default:
			s.fail("a control character in a string")
			return nil
		}
	}
	s.fail("the string does not end")
	return nil
}

// skipPlain returns the place of the next quote, backslash or control character. Payloads are long strings without
// escapes, so it looks at 8 bytes at a time: of each word below, a byte has its top bit set when it is one of those, and
// perhaps when a lower byte is.
func skipPlain(text []byte, pos int) int {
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

// decodeEscape reads the escape that b starts with. size is 0 when it is none; a surrogate counts only as half of a pair.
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
	if r = utf16.DecodeRune(r, low); !ok || r == utf8.RuneError {
		return 0, 0
	}
	return r, 12
}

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

// unescape resolves the escapes of a string that the scanner has walked over. Without any it returns raw itself.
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

// forEachElement calls visit for every element of the array that text consists of, raw, until visit says no. text has been walked over already.
// It returns the number of elements visited.
func forEachElement(text []byte, visit func(i int, raw []byte) bool) int {
	s := scanner{text: text, pos: 1}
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
