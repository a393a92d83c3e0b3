package connection

import (
	"bytes"
	"fmt"
	"reflect"

	"github.com/twmb/franz-go/pkg/kmsg"
)

// This file counts the entries of a request before kmsg decodes it. The size of a request says little about its
// cost: kmsg allocates about 100 bytes per byte for tiny array elements with tagged fields, and each element also
// causes a lookup and an entry in the response.

// A layout describes the encoding of a structure in one version, without its tagged fields.
type layout []field

// A field is a value of fixed size, a string, a byte string, an array or a nullable structure.
type field struct {
	kind fieldKind
	// fixedBytes is the size of a fixedField, which may stand for several adjacent values.
	fixedBytes int
	element    layout // of an arrayField or a nullableField
	hasTags    bool   // the elements are structures, which end with tagged fields in flexible versions
}

type fieldKind uint8

const (
	fixedField fieldKind = iota
	stringField
	bytesField
	arrayField
	nullableField
)

// layoutOf derives the layout of a request from kmsg, which does not export its schemas. It changes one field after
// another and observes the encoding.
func layoutOf(key kmsg.Key, version int16) layout {
	message := key.Request()
	message.SetVersion(version)
	return structLayout(message, reflect.ValueOf(message).Elem())
}

// structLayout returns the layout of a structure that is part of message and has its default values.
func structLayout(message kmsg.Request, structure reflect.Value) (fields layout) {
	before := message.AppendTo(nil)
	for i := range structure.NumField() {
		value := structure.Field(i)
		// In requests, all nested structures that are not nullable are tagged fields.
		if structure.Type().Field(i).Name == "Version" || value.Kind() == reflect.Struct {
			continue
		}
		original := reflect.ValueOf(value.Interface())
		changeValue(value)
		if isUntaggedChange(before, message.AppendTo(nil), message.IsFlexible()) {
			f := describeField(message, value)
			if last := len(fields) - 1; last >= 0 && f.kind == fixedField && fields[last].kind == fixedField {
				fields[last].fixedBytes += f.fixedBytes
			} else {
				fields = append(fields, f)
			}
		}
		value.Set(original)
	}
	return fields
}

// changeValue replaces a default value. A string or a slice gets one element.
func changeValue(value reflect.Value) {
	switch value.Kind() {
	case reflect.Bool:
		value.SetBool(!value.Bool())
	case reflect.Int8, reflect.Int16, reflect.Int32, reflect.Int64:
		value.SetInt(value.Int() ^ 1)
	case reflect.Float64:
		value.SetFloat(value.Float() + 1)
	case reflect.String:
		value.SetString("x")
	case reflect.Pointer:
		value.Set(reflect.New(value.Type().Elem()))
		if value.Elem().Kind() == reflect.String {
			changeValue(value.Elem())
		}
		setDefaults(value.Elem())
	case reflect.Array: // a UUID
		value.Index(0).SetUint(1)
	case reflect.Slice:
		value.Set(reflect.MakeSlice(value.Type(), 1, 1))
		setDefaults(value.Index(0))
	default:
		panic(fmt.Sprintf("BUG: kafka: a request has a field of type %v", value.Type()))
	}
}

func setDefaults(value reflect.Value) {
	if structure, ok := value.Addr().Interface().(interface{ Default() }); ok {
		structure.Default()
	}
}

// isUntaggedChange reports whether a field that changeValue has changed exists in the version and has no tag. A
// tagged field makes the encoding longer, and the first byte that differs is the number of tags, which goes from 0
// to 1. For an untagged field, that byte becomes 2, the compact length of one element, or it was -1 for null.
func isUntaggedChange(before, after []byte, isFlexible bool) bool {
	if !isFlexible || len(before) == len(after) {
		return !bytes.Equal(before, after)
	}
	first := 0
	for before[first] == after[first] {
		first++
	}
	return before[first] != 0 || after[first] != 1
}

// describeField returns the field for a value that changeValue has changed.
func describeField(message kmsg.Request, value reflect.Value) field {
	switch kind := value.Kind(); {
	case kind == reflect.Pointer && value.Elem().Kind() == reflect.Struct:
		return field{kind: nullableField, element: structLayout(message, value.Elem()), hasTags: true}
	case kind == reflect.String, kind == reflect.Pointer:
		return field{kind: stringField}
	case kind != reflect.Slice:
		return field{kind: fixedField, fixedBytes: int(value.Type().Size())}
	}
	switch element := value.Index(0); element.Kind() {
	case reflect.Uint8:
		return field{kind: bytesField}
	case reflect.Struct:
		return field{kind: arrayField, element: structLayout(message, element), hasTags: true}
	default:
		return field{kind: arrayField, element: layout{describeField(message, element)}}
	}
}

// CountEntries returns the number of array elements and tagged fields in body, which is the whole body of r. It
// returns an error if body is truncated, has a string of more than MaxStringBytes, or has more than limit entries.
func (r *Request) CountEntries(body []byte, limit int) (int, error) {
	r.Body, r.Remaining, r.entryCount = body, len(body), 0
	defer func() { r.Body, r.Remaining = nil, 0 }()
	if err := r.skipFields(r.API.layouts[r.Version](), true, limit); err != nil {
		return 0, r.decodeError(err)
	}
	return r.entryCount, nil
}

// skipFields skips one structure or array element of a buffered request, and adds its entries to r.entryCount.
func (r *Request) skipFields(fields layout, hasTags bool, limit int) error {
	for i := range fields {
		if err := r.skipField(&fields[i], limit); err != nil {
			return err
		}
	}
	if !hasTags {
		return nil
	}
	if err := r.SkipTags(); err != nil {
		return err
	}
	return r.checkEntryCount(limit)
}

func (r *Request) skipField(f *field, limit int) error {
	lengthBytes := 4
	switch f.kind {
	case fixedField:
		return r.consume(f.fixedBytes)
	case nullableField:
		if marker, err := r.ReadByte(); err != nil || int8(marker) == -1 {
			return err
		}
		return r.skipFields(f.element, f.hasTags, limit)
	case stringField:
		lengthBytes = 2
	}
	length, err := r.ReadLength(lengthBytes)
	length = max(length, 0)
	switch {
	case err != nil:
		return err
	case f.kind == stringField && length > MaxStringBytes:
		return fmt.Errorf("a string has %d bytes; the limit is %d", length, MaxStringBytes)
	case f.kind != arrayField:
		return r.consume(length)
	}
	r.entryCount += min(length, limit+1)
	err = r.checkEntryCount(limit)
	for i := 0; i < length && err == nil; i++ {
		err = r.skipFields(f.element, f.hasTags, limit)
	}
	return err
}

func (r *Request) checkEntryCount(limit int) error {
	if r.entryCount <= limit {
		return nil
	}
	return fmt.Errorf("it has more than %d topics, partitions and other entries; send smaller requests", limit)
}
