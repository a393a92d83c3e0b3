package wire

import (
	"bytes"
	"encoding/base64"
	"encoding/binary"
	"fmt"
	"strconv"
	"unicode/utf8"

	"felix/wal/record"
)

// fieldCodec writes or reads the fields of one JSON object. A message lists its fields once, for both directions, in the order in which they
// are written. Optional fields are left out when they are absent; a reader takes null for absent.
type fieldCodec struct {
	out           []byte // writing: the frame so far
	objectIsEmpty bool   // writing: no field of the present object stands there yet. The top-level object starts with its type
	requireUTF8   bool   // writing: a string that is not valid UTF-8 sets problem

	in      *objectIndex // reading; nil when writing
	problem string       // reading: the first thing wrong, as a sentence. Nothing is read after it
}

// rawValue returns the raw value of a field. It is nil when the field is absent, which is a problem if it is required.
func (f *fieldCodec) rawValue(name string, required bool) []byte {
	if f.problem != "" {
		return nil
	}
	value, ok := f.in.find(name)
	switch {
	case !ok:
		f.fail(name, "stands there twice")
	case value == nil && required:
		f.fail(name, "is missing")
	}
	return value
}

func (f *fieldCodec) fail(name, problem string) {
	if f.problem == "" {
		f.problem = fmt.Sprintf("field %q %s", name, problem)
	}
}

// writeKey starts the next field. Names are plain ASCII.
func (f *fieldCodec) writeKey(name string) {
	if !f.objectIsEmpty {
		f.out = append(f.out, ',')
	}
	f.objectIsEmpty = false
	f.out = append(f.out, '"')
	f.out = append(f.out, name...)
	f.out = append(f.out, '"', ':')
}

// readType reads the name of the message's type.
func (f *fieldCodec) readType() string {
	text, _ := f.readString("type", true)
	return string(text)
}

// readString reads a string. ok is false when there is none.
func (f *fieldCodec) readString(name string, required bool) (text []byte, ok bool) {
	value := f.rawValue(name, required)
	if value == nil {
		return nil, false
	}
	if value[0] != '"' {
		f.fail(name, "must be a string")
		return nil, false
	}
	return unescape(value[1 : len(value)-1]), true
}

// str is a required string.
func (f *fieldCodec) str(name string, v *string) {
	if f.in == nil {
		if f.requireUTF8 && !utf8.ValidString(*v) {
			f.fail(name, fmt.Sprintf("is %q, which is not valid UTF-8", truncateForError(*v)))
		}
		f.writeKey(name)
		f.out = appendJSONString(f.out, *v)
		return
	}
	text, _ := f.readString(name, true)
	*v = string(text)
}

// present reports whether an optional field is to be written, as has says, or is there to be read, which it notes in has.
func (f *fieldCodec) present(name string, has *bool) bool {
	if f.in != nil {
		*has = f.rawValue(name, false) != nil
	}
	return *has
}

// optStr is a string whose empty value stands for absent.
func (f *fieldCodec) optStr(name string, v *string) {
	if has := *v != ""; f.present(name, &has) {
		f.str(name, v)
	}
}

// num is a required integer from 0 to the largest value of its type.
func num[T ~uint8 | ~uint16 | ~uint32 | ~uint64](f *fieldCodec, name string, v *T) {
	if f.in == nil {
		f.writeKey(name)
		f.out = strconv.AppendUint(f.out, uint64(*v), 10)
		return
	}
	if value := f.rawValue(name, true); value != nil {
		*v = T(f.readUint(name, value, uint64(^T(0))))
	}
}

// optNum is the same as num, but may be absent.
func optNum[T ~uint8 | ~uint16 | ~uint32 | ~uint64](f *fieldCodec, name string, v *T, has *bool) {
	if f.present(name, has) {
		num(f, name, v)
	}
}

// optNonzero is a number whose 0 stands for absent.
func optNonzero[T ~uint8 | ~uint16 | ~uint32 | ~uint64](f *fieldCodec, name string, v *T) {
	has := *v != 0
	optNum(f, name, v, &has)
}

// signedNum is a required integer of 64 bits with a sign.
func (f *fieldCodec) signedNum(name string, v *int64) {
	if f.in == nil {
		f.writeKey(name)
		f.out = strconv.AppendInt(f.out, *v, 10)
		return
	}
	if value := f.rawValue(name, true); value != nil {
		var err error
		if *v, err = strconv.ParseInt(string(value), 10, 64); err != nil {
			f.fail(name, "must be an integer from -2^63 to 2^63-1")
		}
	}
}

func (f *fieldCodec) readUint(name string, value []byte, maxValue uint64) uint64 {
	v, ok := parseUint(value, maxValue)
	if !ok {
		f.fail(name, "must be an integer from 0 to "+strconv.FormatUint(maxValue, 10))
	}
	return v
}

// parseUint reads digits, and nothing but digits: 1.0 and 1e3 are no integers here.
func parseUint(value []byte, maxValue uint64) (v uint64, ok bool) {
	for _, c := range value {
		d := uint64(c - '0')
		if c < '0' || c > '9' || v > (maxValue-d)/10 || d > maxValue {
			return 0, false
		}
		v = v*10 + d
	}
	return v, len(value) > 0
}

// lenientRequestID is a request id of a message that will be refused anyway: what is no integer counts as absent.
func (f *fieldCodec) lenientRequestID(v *uint64, has *bool) {
	if f.in == nil {
		optNum(f, "request_id", v, has)
		return
	}
	if f.problem != "" {
		return
	}
	if value, _ := f.in.find("request_id"); value != nil {
		*v, *has = parseUint(value, 1<<64-1)
	}
}

// features are one or two words (JoinFeatureWords).
func (f *fieldCodec) features(lowName, hiName string, v *Features, has *bool) {
	low, hi := v.LowWord(), v.HighWord()
	optNum(f, lowName, &low, has)
	hasHi := *has && hi != 0
	if f.in != nil {
		if !*has || !Features(low).Has(FeatureSecondWord) {
			*v = Features(low)
			return
		}
		hi = 0
	}
	optNum(f, hiName, &hi, &hasHi)
	*v = JoinFeatureWords(low, hi)
}

// bytes is a required byte string.
func (f *fieldCodec) bytes(name string, v *[]byte) {
	if f.in == nil {
		f.writeKey(name)
		f.out = appendBase64(f.out, *v)
		return
	}
	if text, ok := f.readString(name, true); ok {
		*v = make([]byte, 0, base64.StdEncoding.DecodedLen(len(text)))
		if *v, ok = decodeBase64(*v, text); !ok {
			f.fail(name, notBase64)
		}
	}
}

// optBytes is a byte string that may be absent. An empty one is not.
func (f *fieldCodec) optBytes(name string, v *[]byte, has *bool) {
	if f.present(name, has) {
		f.bytes(name, v)
	}
}

// headers are those of a record, absent when there are none.
func (f *fieldCodec) headers(v *[]byte) {
	has := len(*v) > 0
	if f.optBytes("headers", v, &has); len(*v) == 0 {
		*v = nil
	}
}

// writeNullIfAbsent writes null for an optional field that is absent, where published readers want one to stand there.
func (f *fieldCodec) writeNullIfAbsent(name string, has bool) {
	if f.in == nil && !has {
		f.writeKey(name)
		f.out = append(f.out, "null"...)
	}
}

// optRaw is any JSON value, nil when absent.
func (f *fieldCodec) optRaw(name string, v *[]byte) {
	if f.in == nil {
		if *v != nil {
			f.writeKey(name)
			f.out = append(f.out, *v...)
		}
		return
	}
	*v = bytes.Clone(f.rawValue(name, false))
}

// readArray reads a required array, raw; nil when there is none.
func (f *fieldCodec) readArray(name string) []byte {
	value := f.rawValue(name, true)
	if value != nil && value[0] != '[' {
		f.fail(name, "must be an array")
		return nil
	}
	return value
}

// records is a required array of byte strings, held as `(u32 len, payload)*`. The text of an empty string is 3 bytes with its comma and
// its record 4, so the records of a message are at most 4/3 of its size.
func (f *fieldCodec) records(name string, count *uint32, v *[]byte) {
	if f.in == nil {
		f.writeKey(name)
		f.out = append(f.out, '[')
		first := true
		for payload := range record.All(*v) {
			if !first {
				f.out = append(f.out, ',')
			}
			first = false
			f.out = appendBase64(f.out, payload)
		}
		f.out = append(f.out, ']')
		return
	}
	value := f.readArray(name)
	if value == nil {
		return
	}
	size := 0
	n := forEachElement(value, func(i int, raw []byte) bool {
		if raw[0] != '"' {
			f.fail(name, "must be an array of strings, element "+itoa(uint64(i))+" is none")
			return false
		}
		size += record.LengthPrefixBytes + base64.StdEncoding.DecodedLen(len(raw)-2)
		return true
	})
	if f.problem != "" || n == 0 {
		return
	}
	records := make([]byte, 0, size)
	forEachElement(value, func(i int, raw []byte) bool {
		pos := len(records)
		var ok bool
		records, ok = decodeBase64(records[:pos+record.LengthPrefixBytes], unescape(raw[1:len(raw)-1]))
		if !ok {
			f.fail(name, "element "+itoa(uint64(i))+" "+notBase64)
			return false
		}
		binary.BigEndian.PutUint32(records[pos:], uint32(len(records)-pos-record.LengthPrefixBytes))
		return true
	})
	if f.problem == "" {
		*count, *v = uint32(n), records[:len(records):len(records)]
	}
}

// objectList is a required array of objects, each of at least leastBytes of text.
func objectList[T any](f *fieldCodec, name string, v *[]T, minElemBytes int, elem func(*T, *fieldCodec)) {
	if f.in == nil {
		f.writeKey(name)
		f.out = append(f.out, '[')
		for i := range *v {
			if i > 0 {
				f.out = append(f.out, ',')
			}
			f.writeObject(func(f *fieldCodec) { elem(&(*v)[i], f) })
		}
		f.out = append(f.out, ']')
		return
	}
	value := f.readArray(name)
	if value == nil {
		return
	}
	n := forEachElement(value, func(int, []byte) bool { return true })
	if n == 0 {
		return
	}
	// A longer list has an element that is too short to be read, and ends there.
	items := make([]T, 0, min(n, len(value)/minElemBytes+1))
	sub := fieldCodec{in: new(objectIndex)}
	forEachElement(value, func(i int, raw []byte) bool {
		var empty T
		items = append(items, empty)
		if sub.problem = sub.in.parse(raw); sub.problem == "" {
			elem(&items[i], &sub)
		}
		if sub.problem != "" {
			f.fail(name, "element "+itoa(uint64(i))+": "+sub.problem)
			return false
		}
		return true
	})
	*v = items
}

// writeObject writes a nested object.
func (f *fieldCodec) writeObject(members func(f *fieldCodec)) {
	f.out = append(f.out, '{')
	f.objectIsEmpty = true
	members(f)
	f.objectIsEmpty = false
	f.out = append(f.out, '}')
}

// readObject reads a nested object.
func (f *fieldCodec) readObject(name string, value []byte, members func(f *fieldCodec)) {
	sub := fieldCodec{in: new(objectIndex)}
	if sub.problem = sub.in.parse(value); sub.problem == "" {
		members(&sub)
	}
	if sub.problem != "" {
		f.fail(name, "is wrong: "+sub.problem)
	}
}

// numbers is a required array of integers.
func numbers[T ~uint16 | ~uint64](f *fieldCodec, name string, v *[]T) {
	if f.in == nil {
		f.writeKey(name)
		f.out = append(f.out, '[')
		for i, n := range *v {
			if i > 0 {
				f.out = append(f.out, ',')
			}
			f.out = strconv.AppendUint(f.out, uint64(n), 10)
		}
		f.out = append(f.out, ']')
		return
	}
	value := f.readArray(name)
	if value == nil {
		return
	}
	n := forEachElement(value, func(int, []byte) bool { return true })
	if n == 0 {
		return
	}
	all := make([]T, 0, n)
	forEachElement(value, func(_ int, raw []byte) bool {
		all = append(all, T(f.readUint(name, raw, uint64(^T(0)))))
		return f.problem == ""
	})
	*v = all
}

// optNumbers is an array of integers that may be absent, for which an empty one stands.
func optNumbers[T ~uint16 | ~uint64](f *fieldCodec, name string, v *[]T) {
	if has := len(*v) > 0; f.present(name, &has) {
		numbers(f, name, v)
	}
}

func itoa(v uint64) string { return strconv.FormatUint(v, 10) }
