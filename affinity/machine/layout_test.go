package machine

import (
	"cmp"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"
)

func TestCPULayoutChecks(t *testing.T) {
	// The host has two nodes with four CPUs each, and adjacent CPUs are SMT siblings.
	files := map[string]string{"node/node0/cpulist": "0-3", "node/node1/cpulist": "4-7"}
	for cpu := range 8 {
		files[fmt.Sprintf("cpu/cpu%d/topology/thread_siblings_list", cpu)] = fmt.Sprintf("%d-%d", cpu&^1, cpu|1)
	}
	root := t.TempDir()
	for name, content := range files {
		name = filepath.Join(root, "sys/devices/system", name)
		if err := cmp.Or(os.MkdirAll(filepath.Dir(name), 0o700), os.WriteFile(name, []byte(content), 0o600)); err != nil {
			t.Fatal(err)
		}
	}
	all := []int{0, 1, 2, 3, 4, 5, 6, 7}
	const settings = "core_shards=2 listeners=2 core_cpus=0,2"
	for _, tt := range []struct {
		layout   CPULayout
		warnings []string
		text     string
	}{
		{CPULayout{}, nil, "not available"},
		{CPULayout{all, nil, 0}, nil, settings},
		{CPULayout{all[3:], nil, 0}, nil, "core_cpus=4,6"},
		{CPULayout{all[:1], nil, 0}, nil, "core_shards=0"},
		{CPULayout{all, []int{0, 2}, 2}, nil, "6 of 8 without a core"},
		{CPULayout{all, []int{0, 1}, 2}, []string{"core SMT"}, settings},
		{CPULayout{all, []int{0, 4}, 2}, []string{"core NUMA"}, settings},
		{CPULayout{all, []int{0, 2}, 1}, []string{"listeners"}, "listeners=2"},
		{CPULayout{[]int{0, 2}, []int{0, 2}, 2}, []string{"other CPUs"}, "core_shards=1"},
	} {
		checks := NewInspector(root, "", time.Now).checkCPULayout(tt.layout)
		var warnings []string
		for _, c := range checks {
			if c.Status == Warn {
				warnings = append(warnings, c.Name)
			}
		}
		if !slices.Equal(warnings, tt.warnings) || !strings.Contains(fmt.Sprint(checks), tt.text) {
			t.Errorf("%+v: got %+v, want the warnings %q and the text %q", tt.layout, checks, tt.warnings, tt.text)
		}
	}
}
