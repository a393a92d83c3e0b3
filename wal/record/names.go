package record

import (
	"fmt"
	"slices"
)

// EnumName returns names[value], the name of an enum value that counts from 0. An out-of-range value
// is formatted as Type(number).
func EnumName[T ~uint8 | ~uint32](names []string, value T) string {
	if int(value) < len(names) {
		return names[value]
	}
	return fmt.Sprintf("%T(%d)", value, value)
}

// ParseEnum is the inverse of EnumName. ok is false if name is not in names.
func ParseEnum[T ~uint8 | ~uint32](names []string, name string) (value T, ok bool) {
	i := slices.Index(names, name)
	return T(max(i, 0)), i >= 0
}
