package main

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// diskBytes is a little more than the smallest XFS.
const diskBytes = 320 << 20

// A diskSet is a set of loop devices that felix-disk sees as the machine's only disks. TestVM covers
// striping.
type diskSet struct {
	t     *testing.T
	dir   string
	disks []string // as lsblk prints them
}

func newDiskSet(t *testing.T) *diskSet {
	need(t, "root", "losetup", "mkfs.xfs", "mkfs.ext4")
	if out, err := try("unshare", "--mount", "losetup", "--find"); err != nil {
		need(t, "mounts and loop devices: "+out)
	}
	return &diskSet{t: t, dir: t.TempDir()}
}

// add attaches a disk. The shell command fill initializes its backing file, which is passed as $0.
func (r *diskSet) add(model, fill string) (device string) {
	file := filepath.Join(r.t.TempDir(), "disk")
	run(r.t, "truncate", "-s", fmt.Sprint(diskBytes), file)
	run(r.t, "sh", "-c", fill, file)
	device = run(r.t, "losetup", "--find", "--show", file)
	r.t.Cleanup(func() { run(r.t, "losetup", "--detach", device) })
	r.disks = append(r.disks, device+" "+model)
	return device
}

// boot runs felix-disk twice and then a shell command, in a private mount namespace, and returns their output.
func (r *diskSet) boot(then string) string {
	script, err := filepath.Abs("linux/felix-disk")
	check(r.t, err)
	check(r.t, fileTree{"bin/lsblk": []byte("#!/bin/sh\necho '" + strings.Join(r.disks, "\n") + "'")}.save(r.dir))
	out, err := try("env", "-C", r.dir, "PATH="+r.dir+"/bin:"+os.Getenv("PATH"), "unshare", "--mount",
		"sh", "-ec", `for i in 1 2; do "$0" '^Local NVMe' mnt .; done; `+then, script)
	return fmt.Sprintf("%s\nerror: %v", out, err)
}

func TestDiskWithDataIsNeverFormatted(t *testing.T) {
	r := newDiskSet(t)
	writeAt := func(offset int) string { return fmt.Sprintf("printf x | dd of=$0 bs=1 seek=%d conv=notrunc", offset) }
	sum := []string{"cksum", r.add("Network disk", "true")}
	for _, fill := range []string{"mkfs.ext4 -L felix $0", writeAt(0), writeAt(diskBytes / 2), writeAt(diskBytes - 1)} {
		sum = append(sum, r.add("Local NVMe", fill))
	}
	before := run(t, sum...)
	contains(t, r.boot(""), sum[2]+" holds somebody's data", "no empty disk", "exit status 1")
	empty := r.add("Local NVMe v2", "true")
	contains(t, r.boot(""), empty+" is mounted", "error: <nil>")
	if after := run(t, sum...); after != before {
		t.Errorf("the disks were\n%s\nand are\n%s", before, after)
	}
}

func TestDiskIsRemountedOrReportedLost(t *testing.T) {
	r := newDiskSet(t)
	r.add("Local NVMe", "true")
	contains(t, r.boot("echo hello >mnt/record; findmnt mnt"), "formatting", "noatime")
	contains(t, r.boot("test ! -e disk-lost; cat mnt/record"), "hello")

	old := r.disks[0]
	r.disks = nil
	contains(t, r.boot(""), "no empty disk", "exit status 1")
	r.add("Local NVMe", "true")
	contains(t, r.boot("cat disk-lost"), "come back empty", "FELIX_MUST_JOIN=true")

	r.disks = append(r.disks, old)
	contains(t, r.boot(""), "more than one file system", "exit status 1")
	check(t, fileTree{"mnt/data": nil}.save(r.dir))
	contains(t, r.boot(""), "would hide", "exit status 1")
}
