package main

import (
	"flag"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"testing"
	"time"
)

var kubernetes = flag.Bool("kubernetes", false, "install and upgrade the chart of -dist in a temporary Kubernetes cluster")

// ascendingVersions is in the order of Semantic Versioning.
var ascendingVersions = []string{"0.1.0-rc.1", "0.1.0-rc.2", "0.1.0-rc.10", "0.1.0", "0.1.1-rc.1"}

// writePackage returns the path of a package whose felixd contains only the version.
func writePackage(t *testing.T, format, version string) string {
	sources, err := loadTree(".", "linux")
	check(t, err)
	r := &release{version: version, commitTime: time.Unix(1e9, 0)}
	content, err := r.buildLinuxPackage(format, runtime.GOARCH, fileTree{"bin/felixd": []byte(version)}, sources)
	check(t, err)
	file := filepath.Join(t.TempDir(), "felix."+format)
	check(t, os.WriteFile(file, content, 0o644))
	return file
}

// TestPackagesUpgradeAndDowngrade runs dpkg and rpm in a scratch root, in which systemctl only
// records its arguments.
func TestPackagesUpgradeAndDowngrade(t *testing.T) {
	for format, manager := range map[string]struct{ install, allowDowngrade string }{
		"deb": {"dpkg --force-depends --refuse-downgrade --log /dev/null --install", "--force-downgrade"},
		"rpm": {"rpm --nodeps --upgrade", "--oldpackage"},
	} {
		t.Run(format, func(t *testing.T) {
			root := t.TempDir()
			command := append(strings.Fields(manager.install), "--root", root)
			need(t, "root", "busybox", command[0])
			check(t, fileTree{
				"bin/getent":              []byte("#!/bin/sh\n"),
				"bin/systemctl":           []byte("#!/bin/sh\necho \"$@\" >>/calls\n"),
				"dev/null":                nil,
				"run/systemd/system/unit": nil,
				"var/lib/dpkg/status":     nil,
			}.save(root))
			for _, program := range []string{"sh", "timeout"} {
				run(t, "cp", "/bin/busybox", root+"/bin/"+program)
			}
			read := func(name string) string { return run(t, "cat", filepath.Join(root, name)) }
			install := func(version string, flags ...string) {
				out := run(t, append(append(command, flags...), writePackage(t, format, version))...)
				if got := read("usr/bin/felixd"); got != version {
					t.Fatalf("%s did not replace %s:\n%s", version, got, out)
				}
			}

			install(ascendingVersions[0])
			contains(t, read("calls"), "start felixd.service")
			contains(t, read(needrestartPath), "felixd")
			check(t, os.Remove(root+"/calls"))
			kept := fileTree{configFilePath: []byte("zone: west"), "var/lib/felix/data/log": []byte("records")}
			check(t, kept.save(root))
			for _, version := range ascendingVersions[1:] {
				install(version)
			}
			install(ascendingVersions[0], manager.allowDowngrade)

			for name, want := range kept {
				if got := read(name); got != string(want) {
					t.Errorf("%s contains %q, want %q", name, got, want)
				}
			}
			for call := range strings.SplitSeq(read("calls"), "\n") {
				if call != "daemon-reload" {
					t.Errorf("an upgrade or downgrade ran systemctl %s", call)
				}
			}
		})
	}
}

// TestKubernetes upgrades the chart of -dist to an imitation of the next release and back. The
// scripts describe the cluster and the steps.
func TestKubernetes(t *testing.T) {
	if !*kubernetes {
		t.Skip("-kubernetes starts a Kubernetes cluster")
	}
	artifact(t, runtime.GOARCH+".image.tar")
	need(t, "root", "busybox", "containerd", "coredns", "etcd", "helm", "ip", "kube-apiserver", "kube-controller-manager",
		"kube-scheduler", "kubectl", "kubelet", "openssl", "runc", "/usr/lib/cni/bridge")
	next, err := newRelease(".", "999.0.0", []string{runtime.GOARCH})
	check(t, err)
	next.buildTags = "nextversion"
	nextDist := t.TempDir()
	check(t, next.write(nextDist))

	scripts := filepath.Join(next.root, "cmd/release/testdata")
	t.Log(run(t, "unshare", "--pid", "--mount-proc", "--net", "--uts", "--kill-child", "--wd", t.TempDir(),
		"bash", scripts+"/kubernetes-node.sh", "bash", scripts+"/kubernetes-chart.sh", *dist, nextDist))
}
