package golden

import (
	"encoding/json"
	"reflect"
	"regexp"
	"strings"
	"testing"
)

// Fields sets every JSON field of the struct that value points to, compares its encoding with the file at path, and
// checks that the file decodes to the same value.
func Fields(t *testing.T, path string, value any) {
	t.Helper()
	v := reflect.ValueOf(value).Elem()
	fillFields(t, v, "", map[reflect.Type]bool{})
	encoded, err := json.MarshalIndent(value, "", "  ")
	if err != nil {
		t.Fatal(err)
	}
	stored := Check(t, path, string(encoded)+"\n")
	decoded := reflect.New(v.Type()).Interface()
	if err := json.Unmarshal([]byte(stored), decoded); err != nil {
		t.Fatal(err)
	}
	if !reflect.DeepEqual(decoded, value) {
		t.Errorf("decoded %+v, want %+v", decoded, value)
	}
}

var snakeCase = regexp.MustCompile(`^[a-z][a-z0-9_]*$`)

// fillFields sets every JSON field of v to a nonzero value that depends on its key, and fails the test
// for a field without a snake_case tag. It leaves pointers to an enclosing type nil.
func fillFields(t *testing.T, v reflect.Value, key string, enclosing map[reflect.Type]bool) {
	number := uint64(len(key))
	switch {
	case v.CanUint():
		v.SetUint(number)
	case v.CanInt():
		v.SetInt(int64(number))
	case v.Kind() == reflect.Bool:
		v.SetBool(true)
	case v.Kind() == reflect.String:
		v.SetString(key)
	case v.Kind() == reflect.Slice:
		v.Set(reflect.MakeSlice(v.Type(), 1, 1))
		fillFields(t, v.Index(0), key, enclosing)
	case v.Kind() == reflect.Map:
		mapKey, element := reflect.New(v.Type().Key()).Elem(), reflect.New(v.Type().Elem()).Elem()
		fillFields(t, mapKey, key, enclosing)
		fillFields(t, element, key, enclosing)
		v.Set(reflect.MakeMap(v.Type()))
		v.SetMapIndex(mapKey, element)
	case v.Kind() == reflect.Pointer:
		if !enclosing[v.Type().Elem()] {
			v.Set(reflect.New(v.Type().Elem()))
			fillFields(t, v.Elem(), key, enclosing)
		}
	case v.Kind() == reflect.Struct:
		enclosing[v.Type()] = true
		defer delete(enclosing, v.Type())
		for i := range v.NumField() {
			field := v.Type().Field(i)
			key, _, _ := strings.Cut(field.Tag.Get("json"), ",")
			if !field.IsExported() || key == "-" {
				continue
			}
			if !field.Anonymous && !snakeCase.MatchString(key) {
				t.Errorf("%v.%s has no snake_case JSON tag", v.Type(), field.Name)
			}
			fillFields(t, v.Field(i), key, enclosing)
		}
	case v.CanFloat():
		v.SetFloat(0.5)
	default:
		t.Fatalf("field %q has the unsupported type %v", key, v.Type())
	}
}
