package broker

import (
	"reflect"
	"slices"
	"testing"
	"time"
)

// Every numeric field of Config, including nested fields, must have a row in allLimits.
func TestEveryLimitIsInTheTable(t *testing.T) {
	var rows []string
	for _, l := range allLimits {
		rows = append(rows, l.Field)
		if l.Description == "" || l.Field == "" || l.Min > l.Max {
			t.Errorf("row %+v lacks something", l)
		}
	}
	var numbers []string
	var walk func(path string, kind reflect.Type)
	walk = func(path string, kind reflect.Type) {
		for field := range kind.Fields() {
			name := path + field.Name
			switch field.Type.Kind() {
			case reflect.Int, reflect.Int64:
				numbers = append(numbers, name)
			case reflect.Struct:
				walk(name+".", field.Type)
			}
		}
	}
	walk("", reflect.TypeFor[Config]())
	numbers = slices.DeleteFunc(numbers, func(name string) bool {
		// derived from MemoryBudget; not a limit
		return name == "LogLevel"
	})
	slices.Sort(rows)
	slices.Sort(numbers)
	if !slices.Equal(rows, numbers) {
		t.Errorf("the table has\n%q, Config has\n%q", rows, numbers)
	}
}

// Each limit rejects values just outside its range, and accepts its minimum, its maximum, its
// default and "off".
func TestLimitRangesAreEnforced(t *testing.T) {
	for _, l := range allLimits {
		for _, test := range []struct {
			value int64
			good  bool
		}{
			{0, true}, {l.Min * l.unitMultiplier(), true}, {l.Max * l.unitMultiplier(), true}, {l.Max*l.unitMultiplier() + 1, false}, {-1, l.CanDisable}, {-2, false},
		} {
			var c Config
			l.configField(&c).SetInt(test.value)
			if err := l.validateOrSetDefault(&c); (err == nil) != test.good {
				t.Errorf("%s of %d: %v", l.Field, test.value, err)
			}
		}
	}
	var c Config
	checked, err := c.check()
	if err != nil || checked.Limits.QueueWait != 2*time.Second || c.Limits.QueueWait != 0 {
		t.Errorf("default %v, %v; the caller's %v", checked.Limits.QueueWait, err, c.Limits.QueueWait)
	}
	for _, l := range allLimits {
		if l.Default != "" || l.Min == 0 {
			continue
		}
		if value := l.configField(&checked.Config).Int(); value < l.Min*l.unitMultiplier() || value > l.Max*l.unitMultiplier() {
			t.Errorf("%s has the default %d, outside of its bounds: its WithDefaults lacks it", l.Field, value)
		}
	}
}
