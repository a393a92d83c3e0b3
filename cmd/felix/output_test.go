package main

import (
	"bytes"
	"testing"

	"go.yaml.in/yaml/v3"
)

func TestYAMLOutputKeepsEveryString(t *testing.T) {
	for _, value := range []string{
		"a\u0085b", "a\x7fb", "a\u009fb", "a\uffffb", "\ufeffa", "a\u2028b", "a\r\nb", "\n\na", "\ta\nb",
		" a\nb", "a \nb", "\n", "0123", "null", "<<", "é😀",
	} {
		var out bytes.Buffer
		a := &app{processEnv: processEnv{stdout: &out}}
		a.outputFormat = "yaml"
		if err := a.printStructured(map[string]string{"value": value}); err != nil {
			t.Errorf("print %q: %v", value, err)
			continue
		}
		var got map[string]any
		err := yaml.Unmarshal(out.Bytes(), &got)
		if err != nil || got["value"] != value {
			t.Errorf("%q was printed as %q, which reads as %q, %v", value, &out, got["value"], err)
		}
	}
}

// YAML 1.1 readers, such as PyYAML, take these words for booleans unless they are quoted.
func TestYAMLOutputQuotesOldBooleans(t *testing.T) {
	var out bytes.Buffer
	a := &app{processEnv: processEnv{stdout: &out}}
	a.outputFormat = "yaml"
	err := a.printStructured([]string{"NO", "on", "north"})
	if want := "- \"NO\"\n- \"on\"\n- north\n"; err != nil || out.String() != want {
		t.Errorf("got %q, %v; want %q", &out, err, want)
	}
}
