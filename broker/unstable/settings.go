package unstable

import (
	"errors"
	"fmt"
	"strconv"
	"strings"
)

// A NumericSetting is a setting of felixd that corresponds to a numeric field of broker.Config. The argument config
// of its functions is a *broker.Config, which this package cannot import.
type NumericSetting struct {
	Key         string // "SETTING: NAME" for an entry of a setting that is a mapping
	Default     string // the default in the setting's syntax, or a description if it is computed
	Range       string // the valid values
	Description string
	// Set parses text and stores the value in config. The error states the valid range.
	Set func(config any, text string) error
	// Format returns the value in config in the setting's syntax.
	Format func(config any) string
}

// Package broker sets these variables during its initialization, and they never change afterwards.
var (
	// NumericSettings lists the numeric settings, grouped by topic.
	NumericSettings []NumericSetting
	// IsReloadable reports whether a reload can change the named setting without a restart.
	IsReloadable func(key string) bool
)

// sizeUnits are the suffixes of a size, the largest first.
var sizeUnits = [...]struct {
	suffix string
	bytes  int64
}{{"TiB", 1 << 40}, {"GiB", 1 << 30}, {"MiB", 1 << 20}, {"KiB", 1 << 10}, {"B", 1}}

// ParseSize parses a number of bytes with an optional suffix B, KiB, MiB, GiB or TiB, such as "64
// MiB".
func ParseSize(value string) (int64, error) {
	unit := int64(1)
	for _, u := range sizeUnits {
		if digits, ok := strings.CutSuffix(value, u.suffix); ok {
			value, unit = strings.TrimSpace(digits), u.bytes
			break
		}
	}
	n, err := strconv.ParseInt(value, 10, 64)
	if err != nil || n < 0 || n > (1<<62)/unit {
		return 0, errors.New("not a valid size in bytes")
	}
	return n * unit, nil
}

// FormatSize formats a number of bytes with the largest unit that divides it evenly.
func FormatSize(n int64) string {
	for _, u := range sizeUnits {
		if n >= u.bytes && n%u.bytes == 0 && u.bytes > 1 {
			return fmt.Sprintf("%d %s", n/u.bytes, u.suffix)
		}
	}
	return strconv.FormatInt(n, 10)
}
