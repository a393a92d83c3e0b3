package machine

import (
	"cmp"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

func TestChecks(t *testing.T) {
	type files = map[string]string
	const (
		mounts, disk = "proc/self/mountinfo", "sys/devices/pci/sda/"
		cgroup, node = "sys/fs/cgroup/", "sys/devices/system/node/"
		governor     = "sys/devices/system/cpu/cpufreq/policy0/scaling_governor"
	)
	good := files{
		mounts: "1 0 0:1 / / rw - overlay none rw\n2 1 8:1 / DATA rw,noatime shared:1 - xfs /dev/sda1 rw\n" +
			"3 1 0:2 / DATA-other rw - tmpfs none rw",
		disk + "sda1/partition": "1", disk + "queue/rotational": "0", disk + "device/model": "Acme ",
		"proc/sys/net/core/rmem_max": "7340032", "proc/self/limits": "Max open files  1048576  1048576  files",
		"proc/self/cgroup": "0::/a/b", cgroup + "a/b/cpu.max": "max 100000", cgroup + "a/b/memory.max": "max",
		"proc/self/status": "Cpus_allowed_list:\t0-3\nMems: 4", node + "node0/cpulist": "0-3", node + "node1/cpulist": "4-7",
		governor: "performance",
	}
	for _, tt := range []struct {
		name, want string
		changed    files
	}{
		{"disk", "ok sda Acme, SSD", nil},
		{"disk", "WARN sda Acme, spinning", files{disk + "queue/rotational": "1"}},
		{"disk", "- sda Virtual, virtual", files{disk + "queue/rotational": "1", disk + "device/model": "Virtual"}},
		{"disk", "- no block device", files{mounts: "garbage"}},
		{"file system", "ok xfs DATA", nil},
		{"file system", "WARN overlay /", files{mounts: "1 0 0:1 / / rw - overlay none rw"}},
		{"mount options", "ok rw,noatime", nil},
		{"mount options", "WARN nobarrier", files{mounts: "1 0 8:1 / / rw - ext4 /dev/sda1 rw,discard,nobarrier"}},
		{"receive buffer", "ok 7.0 MiB", nil},
		{"receive buffer", "WARN 208 KiB", files{"proc/sys/net/core/rmem_max": "212992"}},
		{"send buffer", "- not available", nil},
		{"open files", "ok 1,048,576 allowed", nil},
		{"open files", "WARN 1,024 allowed", files{"proc/self/limits": "Max open files  1024  524288  files"}},
		{"CPU governor", "ok performance", nil},
		{"CPU governor", "WARN powersave", files{governor: "powersave"}},
		{"NUMA", "ok runs on 1 of 2 nodes", nil},
		{"NUMA", "WARN runs on 2 of 2 nodes", files{"proc/self/status": "Cpus_allowed_list:\t0,5"}},
		{"cgroup", "ok no CPU limit", nil},
		{"cgroup", "WARN 1.5 CPUs, 1.0 GiB of memory", files{
			cgroup + "a/cpu.max": "150000 100000", cgroup + "memory.max": "1073741824",
		}},
		{"cgroup", "WARN 0.5 CPUs", files{
			"proc/self/cgroup": "2:cpu,cpuacct:/a", cgroup + "cpu,cpuacct/cpu.cfs_quota_us": "-1",
			cgroup + "cpu,cpuacct/a/cpu.cfs_quota_us": "50000", cgroup + "cpu,cpuacct/a/cpu.cfs_period_us": "100000",
		}},
		{"log writes", "WARN sync", nil},
		{"sync", "WARN 100.00 ms for 4 KiB, median", nil},
	} {
		synctest.Test(t, func(t *testing.T) { // no timeout passes while a busy disk syncs
			root, _ := filepath.EvalSymlinks(t.TempDir())
			data, _ := filepath.EvalSymlinks(t.TempDir())
			err := cmp.Or(os.MkdirAll(root+"/sys/dev/block", 0o700), os.Symlink(root+"/"+disk+"sda1", root+"/sys/dev/block/8:1"))
			for _, set := range []files{good, tt.changed} {
				for name, content := range set {
					name, content = filepath.Join(root, name), strings.ReplaceAll(content, "DATA", data)+"\n"
					err = cmp.Or(err, os.MkdirAll(filepath.Dir(name), 0o700), os.WriteFile(name, []byte(content), 0o600))
				}
			}
			if err != nil {
				t.Fatal(err)
			}
			var now time.Time
			clock := func() time.Time { now = now.Add(100 * time.Millisecond); return now }
			checks := NewInspector(root, data, clock).Inspect("sync", CPULayout{}).Checks
			c := checks[slices.IndexFunc(checks, func(c Check) bool { return c.Name == tt.name })]
			if string(c.Status)+" "+strings.ReplaceAll(c.Observed, data, "DATA") != tt.want || (c.Status == Warn) != (c.Remedy != "") {
				t.Errorf("%+v, want %s", c, tt.want)
			}
			if left, _ := os.ReadDir(data); len(left) > 0 {
				t.Errorf("%v is left in the data directory", left)
			}
		})
	}
}

func TestHungDiskHoldsOneGoroutine(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		entered, hung := make(chan bool, 100), make(chan struct{})
		defer close(hung)
		e := NewInspector("", t.TempDir(), func() time.Time { entered <- true; <-hung; return time.Now() })
		for range 3 {
			if c := e.checkSyncLatency(); c.Status != Warn || c.Observed != "no response in 2s" || len(entered) != 1 {
				t.Errorf("%+v, and %d wait for the disk", c, len(entered))
			}
		}
	})
}
