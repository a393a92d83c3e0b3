package main

import (
	"crypto/rand"
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/google/go-containerregistry/pkg/v1/tarball"
)

var debian = flag.String("debian", "", "Debian root file system to install -dist in; created with mmdebstrap if missing")

// maxImageBytes limits the size of the container image. It has 16.6 MB, of which the clients for S3 and Azure take 1.15.
const maxImageBytes = 17_000_000

type object = map[string]any

// A container is the command prefix that runs a program inside a running container.
type container []string

// startContainer runs a process under runc, in its own network namespace.
func startContainer(t *testing.T, root, process object, mounts ...object) container {
	bundle, id := t.TempDir(), "felix-"+rand.Text()
	spec, err := json.Marshal(object{
		"ociVersion": "1.0.2", "hostname": "felix", "root": root, "process": process,
		"mounts": append([]object{mount("proc", "/proc"), mount("tmpfs", "/dev"), mount("sysfs", "/sys", "ro")}, mounts...),
		"linux": object{"readonlyPaths": []string{"/proc/sys"}, "namespaces": []object{
			{"type": "pid"}, {"type": "network"}, {"type": "ipc"}, {"type": "uts"}, {"type": "mount"}, {"type": "cgroup"},
		}},
	})
	check(t, err)
	check(t, fileTree{"config.json": spec}.save(bundle))
	var log strings.Builder
	cmd := exec.Command("runc", "--root", bundle, "run", "--bundle", bundle, id)
	cmd.Stdout, cmd.Stderr = &log, &log
	check(t, cmd.Start())
	t.Cleanup(func() {
		try("runc", "--root", bundle, "kill", id, "KILL")
		if cmd.Wait(); t.Failed() {
			t.Log(&log)
		}
	})
	return container{"runc", "--root", bundle, "exec", id}
}

func mount(kind, at string, options ...string) object {
	return object{"type": kind, "source": kind, "destination": at, "options": options}
}

func (c container) run(t *testing.T, line string) string {
	t.Helper()
	return run(t, append(c, strings.Fields(line)...)...)
}

// await runs a command until it succeeds.
func (c container) await(t *testing.T, line string) {
	t.Helper()
	for end := time.Now().Add(time.Minute); time.Now().Before(end); <-time.After(100 * time.Millisecond) {
		if _, err := try(append(c, strings.Fields(line)...)...); err == nil {
			return
		}
	}
	c.run(t, line)
}

// TestImage runs the image with its own configuration, no capabilities, and only its volume writable.
func TestImage(t *testing.T) {
	file, dir := artifact(t, runtime.GOARCH+".image.tar"), t.TempDir()
	need(t, "root", "runc")
	info, err := os.Stat(file)
	check(t, err)
	if t.Logf("the image has %d bytes", info.Size()); info.Size() > maxImageBytes {
		t.Errorf("the image exceeds %d bytes", maxImageBytes)
	}
	image, err := tarball.ImageFromPath(file, nil)
	check(t, err)
	config, err := image.ConfigFile()
	check(t, err)
	run(t, "sh", "-c", `tar -xOf "$0" --wildcards '*.tar.gz' | tar -xzC "$1"`, file, dir)
	var uid, gid int
	_, err = fmt.Sscanf(config.Config.User, "%d:%d", &uid, &gid)
	check(t, err)
	var volumes []object
	for at := range config.Config.Volumes {
		volumes = append(volumes, object{"source": dir + at, "destination": at, "options": []string{"bind"}})
	}
	c := startContainer(t, object{"path": dir, "readonly": true}, object{
		"args": config.Config.Entrypoint, "env": config.Config.Env, "user": object{"uid": uid, "gid": gid},
		"cwd": config.Config.WorkingDir, "capabilities": object{}, "noNewPrivileges": true,
	}, volumes...)

	const key = " /var/lib/felix/key"
	c.await(t, "felix key create ann --role admin --out"+key)
	c.run(t, "felix pub orders hello --key-file"+key)
	contains(t, c.run(t, "felix sub orders --from earliest --count 1 --key-file"+key), "hello")
	contains(t, c.run(t, "felix whoami --key-file"+key), "ann")
	contains(t, c.run(t, "felix top --once"), "felix")
	c.run(t, "felixd reload")
	c.run(t, "felix doctor --bundle felix-bundle.tar.gz")

	var state struct{ Pid int }
	check(t, json.Unmarshal([]byte(run(t, "runc", "--root", c[2], "state", c[4])), &state))
	contains(t, run(t, "cat", fmt.Sprintf("/proc/%d/status", state.Pid)), "Uid:\t65532", "CapBnd:\t0000000000000000")
}

// debianWith returns a copy of -debian that has the package and guest.sh in /opt.
func debianWith(t *testing.T, deb string) (root string) {
	if *debian == "" {
		t.Skip("-debian DIR installs the release")
	}
	need(t, "root", "mmdebstrap")
	if _, err := os.Stat(*debian); err != nil {
		run(t, "mmdebstrap", "--variant=apt",
			"--include=linux-image-cloud-"+runtime.GOARCH+",systemd-sysv,udev,dbus,cloud-init,curl,mdadm,xfsprogs,needrestart",
			"bookworm", *debian)
	}
	root = filepath.Join(t.TempDir(), "root")
	run(t, "cp", "-a", *debian, root)
	run(t, "cp", deb, "testdata/guest.sh", root+"/opt")
	return root
}

// TestPackage installs the package under a systemd that runs at full speed, and logs the time to the first record.
func TestPackage(t *testing.T) {
	root := debianWith(t, artifact(t, runtime.GOARCH+".deb"))
	need(t, "runc")
	check(t, fileTree{"etc/cloud/cloud-init.disabled": nil}.save(root))
	may := strings.Fields("CAP_CHOWN CAP_DAC_OVERRIDE CAP_FOWNER CAP_KILL CAP_MKNOD CAP_SETGID CAP_SETPCAP CAP_SETUID " +
		"CAP_SYS_ADMIN CAP_SYS_CHROOT CAP_SYS_PTRACE")
	c := startContainer(t, object{"path": root}, object{
		"args": []string{"/sbin/init"}, "env": []string{"container=runc", "PATH=/usr/sbin:/usr/bin"}, "cwd": "/",
		"capabilities": object{"bounding": may, "effective": may, "permitted": may},
	}, mount("tmpfs", "/run", "mode=755"), mount("devpts", "/dev/pts"), mount("cgroup", "/sys/fs/cgroup"))
	c.await(t, "systemctl is-active multi-user.target")
	t.Log(c.run(t, "bash /opt/guest.sh package"))
}

// guestCloud disables the cloud-init modules whose programs this Debian lacks: network, ssh, locales
// and root disk resizing.
const guestCloud = `datasource_list: [NoCloud]
network: {config: disabled}
cloud_init_modules: [write-files, set_hostname]
cloud_config_modules: [runcmd]
cloud_final_modules: [package-update-upgrade-install, scripts-user]
`

const guestUnit = `[Unit]
After=cloud-final.service
SuccessAction=poweroff
FailureAction=poweroff
[Service]
Type=oneshot
ExecStart=bash /opt/guest.sh ${STAGE}
StandardOutput=tty
TTYPath=/dev/ttyS1
`

// TestVM boots an emulated machine with three NVMe disks, of which the second holds unrelated data. It boots
// three times: with the release's cloud-init file, unchanged, and after the other two disks were wiped.
func TestVM(t *testing.T) {
	root := debianWith(t, artifact(t, "amd64.deb"))
	need(t, "qemu-system-x86_64", "mkfs.ext4")
	userData := run(t, "cat", artifact(t, "cloud-init.yaml"))
	for name, value := range map[string]string{
		"url": "file:///opt", "peers": "felix-0:5100,127.0.0.1:6100,127.0.0.1:7100", "secret": rand.Text() + rand.Text(),
		"model": "^QEMU NVMe Ctrl$",
	} {
		userData = regexp.MustCompile("set "+name+` = ".*"`).
			ReplaceAllLiteralString(userData, fmt.Sprintf("set %s = %q", name, value))
	}
	const seed = "var/lib/cloud/seed/nocloud/"
	check(t, fileTree{
		seed + "user-data": []byte(userData),
		seed + "meta-data": []byte("{instance-id: i-1, local-hostname: felix-0, availability-zone: west-1}"),

		"etc/cloud/cloud.cfg.d/test.cfg":   []byte(guestCloud),
		"etc/apt/sources.list":             nil, // there is no network, and the packages are installed
		"etc/hosts":                        []byte("127.0.0.1 localhost felix-0\n"),
		"etc/systemd/system/guest.service": []byte(guestUnit),
	}.save(root))
	t.Chdir(filepath.Dir(root))
	run(t, "mkfs.ext4", "-q", "-d", "root", "system", "4G")
	run(t, "mkfs.ext4", "-q", "-d", "root/opt", "nvme1", "256M")
	foreign := run(t, "sha256sum", "nvme1")

	for _, stage := range []string{"first_boot", "second_boot", "moved"} {
		if stage == "moved" {
			run(t, "rm", "nvme0", "nvme2")
		}
		run(t, "truncate", "-s", "2G", "nvme0", "nvme2")
		// With -icount the guest's clock follows its instruction count, so a busy host causes no timeouts.
		qemu := "qemu-system-x86_64 -icount shift=0 -m 2048 -nodefaults -display none -no-reboot -serial stdio " +
			"-serial file:report -kernel root/vmlinuz -initrd root/initrd.img " +
			"-drive file=system,if=virtio,format=raw,cache=unsafe"
		for i := range 3 {
			qemu += fmt.Sprintf(" -drive file=nvme%d,if=none,id=d%[1]d,format=raw,cache=unsafe"+
				" -device nvme,serial=%[1]d,drive=d%[1]d", i)
		}
		began := time.Now()
		console := run(t, append(strings.Fields(qemu), "-append", "root=/dev/vda rw console=ttyS0 quiet panic=-1 "+
			"no_timer_check mitigations=off systemd.wants=guest.service systemd.setenv=STAGE="+stage)...)
		report := run(t, "cat", "report")
		t.Logf("%s, %v:\n%s", stage, time.Since(began).Round(time.Second), report)
		if !strings.HasSuffix(report, "PASS") {
			t.Fatal(console)
		}
	}
	if run(t, "sha256sum", "nvme1") != foreign {
		t.Error("the disk with unrelated data was modified")
	}
}
