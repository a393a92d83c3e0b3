package wire

import (
	"bytes"
	"encoding/base64"
	"encoding/binary"
	"fmt"
	"math"
	"strconv"
	"unicode/utf8"

	"felix/wal/record"
)

// A fieldCodec encodes or decodes the fields of a JSON object. Each message has a single
// encodeOrDecode method that serves both directions: it calls a codec method for every field, in
// wire order, with a pointer to the value. The codec decodes if its input field is non-nil, and
// encodes otherwise.
//
// Absent optional fields are omitted when encoding, and null is treated as absent when decoding.
type fieldCodec struct {
	output []byte // encoding: the output so far
	// objectIsEmpty is set while the nested object that is being encoded has no field yet, so that
	// no comma is written.
	objectIsEmpty bool
	requireUTF8   bool // if set, encoding a string that is not valid UTF-8 is an error

	input     *jsonObjectIndex // the object being decoded; nil when encoding
	errorText string           // description of the first error; decoding stops once it is set
	// elements decodes the objects in arrays. It is reused, because an index is far larger than a short nested array.
	elements *fieldCodec
}

// rawValue returns the JSON text of the named field, or nil if the field is absent or decoding has
// already failed. It records an error if the field is duplicated, or is required and absent.
func (f *fieldCodec) rawValue(name string, required bool) []byte {
	if f.errorText != "" {
		return nil
	}
	value, ok := f.input.find(name)
	switch {
	case !ok:
		f.fail(name, "appears more than once")
	case value == nil && required:
		f.fail(name, "is missing")
	}
	return value
}

// fail records an error for the named field, unless an earlier error is already recorded.
func (f *fieldCodec) fail(name, problem string) {
	if f.errorText == "" {
		f.errorText = fmt.Sprintf("field %q %s", name, problem)
	}
}

// writeKey writes a field's name and colon, after a comma if needed. name must not need escaping.
func (f *fieldCodec) writeKey(name string) {
	if !f.objectIsEmpty {
		f.output = append(f.output, ',')
	}
	f.objectIsEmpty = false
	f.output = append(f.output, '"')
	f.output = append(f.output, name...)
	f.output = append(f.output, '"', ':')
}

// readType decodes the required "type" field of a message.
func (f *fieldCodec) readType() string {
	text, _ := f.readString("type", true)
	return string(text)
}

// readString returns the unescaped value of a string field, which may alias the input. ok is false
// if the field is absent or invalid.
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

// MaxStringBytes is the maximum length of a decoded string field, other than the text of an error or
// a goodbye. It equals the limit of the binary frames, and is above the limits for names, keys and
// tokens. A longer string is an error, so that a receiver never copies or quotes megabytes of text.
const MaxStringBytes = 1<<16 - 1

// stringField encodes or decodes a required string field of up to MaxStringBytes.
func (f *fieldCodec) stringField(name string, v *string) {
	f.limitedStringField(name, v, MaxStringBytes)
}

// messageField encodes or decodes the required field "message". Its text has no limit, because it may
// quote other fields.
func (f *fieldCodec) messageField(v *string) { f.limitedStringField("message", v, math.MaxInt) }

// limitedStringField encodes or decodes a required string field. maxBytes applies only to decoding.
func (f *fieldCodec) limitedStringField(name string, v *string, maxBytes int) {
	if f.input == nil {
		if f.requireUTF8 && !utf8.ValidString(*v) {
			f.fail(name, fmt.Sprintf("is %q, which is not valid UTF-8", truncateForError(*v)))
		}
		f.writeKey(name)
		f.output = appendJSONString(f.output, *v)
		return
	}
	text, _ := f.readString(name, true)
	if len(text) > maxBytes {
		f.fail(name, fmt.Sprintf("has %d bytes; the limit is %d", len(text), maxBytes))
		return
	}
	*v = string(text)
}

// isPresent reports whether an optional field is present. When encoding, it returns *has. When
// decoding, it looks up the field and also stores the result in *has.
func (f *fieldCodec) isPresent(name string, has *bool) bool {
	if f.input != nil {
		*has = f.rawValue(name, false) != nil
	}
	return *has
}

// optionalStringField encodes or decodes a string field that is omitted when empty.
func (f *fieldCodec) optionalStringField(name string, v *string) {
	has := *v != ""
	if f.isPresent(name, &has) {
		f.stringField(name, v)
	}
}

// uintField encodes or decodes a required unsigned integer field. A value that overflows T is an
// error.
func (f *fieldCodec) uintField[T ~uint8 | ~uint16 | ~uint32 | ~uint64](name string, v *T) {
	if f.input == nil {
		f.writeKey(name)
		f.output = strconv.AppendUint(f.output, uint64(*v), 10)
		return
	}
	if value := f.rawValue(name, true); value != nil {
		*v = T(f.readUint(name, value, uint64(^T(0))))
	}
}

// optionalUintField encodes or decodes an optional unsigned integer field, whose presence is held
// in *has.
func (f *fieldCodec) optionalUintField[T ~uint8 | ~uint16 | ~uint32 | ~uint64](name string, v *T, has *bool) {
	if f.isPresent(name, has) {
		f.uintField(name, v)
	}
}

// omitZeroUintField encodes or decodes an unsigned integer field that is omitted when zero.
func (f *fieldCodec) omitZeroUintField[T ~uint8 | ~uint16 | ~uint32 | ~uint64](name string, v *T) {
	has := *v != 0
	f.optionalUintField(name, v, &has)
}

// int64Field encodes or decodes a required signed 64-bit integer field.
func (f *fieldCodec) int64Field(name string, v *int64) {
	if f.input == nil {
		f.writeKey(name)
		f.output = strconv.AppendInt(f.output, *v, 10)
		return
	}
	if value := f.rawValue(name, true); value != nil {
		var err error
		*v, err = strconv.ParseInt(string(value), 10, 64)
		if err != nil {
			f.fail(name, "must be an integer from -2^63 to 2^63-1")
		}
	}
}

// readUint parses value as an integer from 0 to maxValue. On failure it records an error for the
// named field and returns 0.
func (f *fieldCodec) readUint(name string, value []byte, maxValue uint64) uint64 {
	v, ok := parseUint(value, maxValue)
	if !ok {
		f.fail(name, "must be an integer from 0 to "+strconv.FormatUint(maxValue, 10))
	}
	return v
}

// parseUint parses a decimal integer from 0 to maxValue. It accepts only digits, so 1.0 and 1e3 are
// invalid.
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

// lenientRequestIDField encodes or decodes an optional request_id, and treats an invalid value as
// absent instead of failing. It is used for messages that will be rejected anyway.
func (f *fieldCodec) lenientRequestIDField(v *uint64, has *bool) {
	if f.input == nil {
		f.optionalUintField("request_id", v, has)
		return
	}
	if f.errorText != "" {
		return
	}
	if value, _ := f.input.find("request_id"); value != nil {
		*v, *has = parseUint(value, 1<<64-1)
	}
}

// featuresField encodes or decodes an optional feature set as two 32-bit fields. The second field is
// used only if the first has FeatureSecondWord set.
func (f *fieldCodec) featuresField(lowName, hiName string, v *Features, has *bool) {
	low, hi := v.LowWord(), v.HighWord()
	f.optionalUintField(lowName, &low, has)
	hasHi := *has && hi != 0
	if f.input != nil {
		if !*has || !Features(low).Has(FeatureSecondWord) {
			*v = Features(low)
			return
		}
		hi = 0
	}
	f.optionalUintField(hiName, &hi, &hasHi)
	*v = JoinFeatureWords(low, hi)
}

// base64Field encodes or decodes a required byte string as base64. The decoded value is a new slice.
func (f *fieldCodec) base64Field(name string, v *[]byte) {
	if f.input == nil {
		f.writeKey(name)
		f.output = appendBase64(f.output, *v)
		return
	}
	if text, ok := f.readString(name, true); ok {
		*v = make([]byte, 0, base64.StdEncoding.DecodedLen(len(text)))
		*v, ok = decodeBase64(*v, text)
		if !ok {
			f.fail(name, invalidBase64Message)
		}
	}
}

// optionalBase64Field encodes or decodes an optional byte string. An empty value is distinct from
// an absent field.
func (f *fieldCodec) optionalBase64Field(name string, v *[]byte, has *bool) {
	if f.isPresent(name, has) {
		f.base64Field(name, v)
	}
}

// headersField encodes or decodes a record's "headers" field, which is omitted when empty.
func (f *fieldCodec) headersField(v *[]byte) {
	has := len(*v) > 0
	f.optionalBase64Field("headers", v, &has)
	if len(*v) == 0 {
		*v = nil
	}
}

// writeNullIfAbsent writes the named field as null if has is false, for the fields that published
// clients require to be present. It does nothing when decoding.
func (f *fieldCodec) writeNullIfAbsent(name string, has bool) {
	if f.input == nil && !has {
		f.writeKey(name)
		f.output = append(f.output, "null"...)
	}
}

// optionalRawJSONField encodes or decodes an optional field as uninterpreted JSON text. nil means
// absent.
func (f *fieldCodec) optionalRawJSONField(name string, v *[]byte) {
	if f.input == nil {
		if *v != nil {
			f.writeKey(name)
			f.output = append(f.output, *v...)
		}
		return
	}
	*v = bytes.Clone(f.rawValue(name, false))
}

// readArray returns the JSON text of a required array field, or nil if it is missing or invalid.
func (f *fieldCodec) readArray(name string) []byte {
	value := f.rawValue(name, true)
	if value != nil && value[0] != '[' {
		f.fail(name, "must be an array")
		return nil
	}
	return value
}

// recordArrayField encodes or decodes a required array of base64 strings. In memory, *v holds the
// *count elements as records, each a u32 length and a payload. The decoded records take at most 4/3
// of the size of the JSON text: in the worst case, an empty string and its comma (3 bytes) become a
// 4-byte record.
func (f *fieldCodec) recordArrayField(name string, count *uint32, v *[]byte) {
	if f.input == nil {
		f.writeKey(name)
		f.output = append(f.output, '[')
		first := true
		for payload := range record.All(*v) {
			if !first {
				f.output = append(f.output, ',')
			}
			first = false
			f.output = appendBase64(f.output, payload)
		}
		f.output = append(f.output, ']')
		return
	}
	value := f.readArray(name)
	if value == nil {
		return
	}
	size := 0
	n := forEachElement(value, func(i int, raw []byte) bool {
		if raw[0] != '"' {
			f.fail(name, "element "+itoa(uint64(i))+" must be a string")
			return false
		}
		size += record.LengthPrefixBytes + base64.StdEncoding.DecodedLen(len(raw)-2)
		return true
	})
	if f.errorText != "" || n == 0 {
		return
	}
	records := make([]byte, 0, size)
	forEachElement(value, func(i int, raw []byte) bool {
		pos := len(records)
		var ok bool
		records, ok = decodeBase64(records[:pos+record.LengthPrefixBytes], unescape(raw[1:len(raw)-1]))
		if !ok {
			f.fail(name, "element "+itoa(uint64(i))+" "+invalidBase64Message)
			return false
		}
		binary.BigEndian.PutUint32(records[pos:], uint32(len(records)-pos-record.LengthPrefixBytes))
		return true
	})
	if f.errorText == "" {
		*count, *v = uint32(n), records[:len(records):len(records)]
	}
}

// objectArrayField encodes or decodes a required array of objects, calling elem for each element.
// minElemBytes is the size of the shortest valid element in JSON; it limits the memory allocated
// for an array of invalid elements.
func (f *fieldCodec) objectArrayField[T any](name string, v *[]T, minElemBytes int, elem func(*T, *fieldCodec)) {
	if f.input == nil {
		f.writeKey(name)
		f.output = append(f.output, '[')
		for i := range *v {
			if i > 0 {
				f.output = append(f.output, ',')
			}
			f.writeObject(func(f *fieldCodec) { elem(&(*v)[i], f) })
		}
		f.output = append(f.output, ']')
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
	// If the array has more elements than this capacity, at least one is too short to be valid, and
	// decoding stops there.
	items := make([]T, 0, min(n, len(value)/minElemBytes+1))
	if f.elements == nil {
		f.elements = &fieldCodec{input: new(jsonObjectIndex)}
	}
	sub := f.elements
	forEachElement(value, func(i int, raw []byte) bool {
		var empty T
		items = append(items, empty)
		sub.errorText = sub.input.parse(raw)
		if sub.errorText == "" {
			elem(&items[i], sub)
		}
		if sub.errorText != "" {
			f.fail(name, "element "+itoa(uint64(i))+": "+sub.errorText)
			return false
		}
		return true
	})
	*v = items
}

// writeObject writes a nested object, calling members to write its fields.
func (f *fieldCodec) writeObject(members func(f *fieldCodec)) {
	f.output = append(f.output, '{')
	f.objectIsEmpty = true
	members(f)
	f.objectIsEmpty = false
	f.output = append(f.output, '}')
}

// readObject decodes value, the JSON text of the named field, as a nested object, calling members
// to decode its fields.
func (f *fieldCodec) readObject(name string, value []byte, members func(f *fieldCodec)) {
	sub := fieldCodec{input: new(jsonObjectIndex)}
	sub.errorText = sub.input.parse(value)
	if sub.errorText == "" {
		members(&sub)
	}
	if sub.errorText != "" {
		f.fail(name, "is invalid: "+sub.errorText)
	}
}

// uintArrayField encodes or decodes a required array of unsigned integers.
func (f *fieldCodec) uintArrayField[T ~uint16 | ~uint64](name string, v *[]T) {
	if f.input == nil {
		f.writeKey(name)
		f.output = append(f.output, '[')
		for i, n := range *v {
			if i > 0 {
				f.output = append(f.output, ',')
			}
			f.output = strconv.AppendUint(f.output, uint64(n), 10)
		}
		f.output = append(f.output, ']')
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
		return f.errorText == ""
	})
	*v = all
}

// optionalUintArrayField encodes or decodes an array of unsigned integers that is omitted when empty.
func (f *fieldCodec) optionalUintArrayField[T ~uint16 | ~uint64](name string, v *[]T) {
	has := len(*v) > 0
	if f.isPresent(name, &has) {
		f.uintArrayField(name, v)
	}
}

// boolField encodes or decodes a required boolean field.
func (f *fieldCodec) boolField(name string, v *bool) {
	if f.input == nil {
		f.writeKey(name)
		f.output = strconv.AppendBool(f.output, *v)
		return
	}
	switch string(f.rawValue(name, true)) {
	case "true":
		*v = true
	case "false":
		*v = false
	default:
		// If the field is missing, rawValue has already recorded that error, and this has no effect.
		f.fail(name, "must be true or false")
	}
}

// optionalBoolField encodes or decodes a boolean field that is omitted when false.
func (f *fieldCodec) optionalBoolField(name string, v *bool) {
	has := *v
	if f.isPresent(name, &has) {
		f.boolField(name, v)
	}
}

// objectField encodes or decodes a required nested object, calling members for its fields.
func (f *fieldCodec) objectField(name string, members func(*fieldCodec)) {
	if f.input == nil {
		f.writeKey(name)
		f.writeObject(members)
		return
	}
	if value := f.rawValue(name, true); value != nil {
		f.readObject(name, value, members)
	}
}

// optionalObjectField encodes or decodes an optional nested object, whose presence is held in *has.
func (f *fieldCodec) optionalObjectField(name string, has *bool, members func(*fieldCodec)) {
	if f.isPresent(name, has) {
		f.objectField(name, members)
	}
}
func itoa(v uint64) string { return strconv.FormatUint(v, 10) }
