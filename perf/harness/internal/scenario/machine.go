package scenario

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"felix/perf/load"
)

// This file has the access to files, processes and the network that several programs need.

// ForEachFile calls visit for each regular file below dir. It ignores files that are removed in the meantime.
func (r *Run) ForEachFile(dir string, visit func(path string) error) {
	r.Must(filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
		if err == nil && entry.Type().IsRegular() {
			err = visit(path)
		}
		if errors.Is(err, fs.ErrNotExist) {
			return nil
		}
		return err
	}))
}

// EvictPageCache removes the files below dir from the page cache. It syncs them first, because the kernel does not
// evict dirty pages.
func (r *Run) EvictPageCache(dir string) {
	r.ForEachFile(dir, func(path string) error {
		file, err := os.Open(path)
		if err != nil {
			return err
		}
		defer file.Close()
		return errors.Join(file.Sync(), unix.Fadvise(int(file.Fd()), 0, 0, unix.FADV_DONTNEED))
	})
}

// CPUTime returns the user and system time of all threads of a process.
func (r *Run) CPUTime(pid int) time.Duration {
	clock := int32(^pid<<3 | 2) // the ID that clock_getcpuclockid(3) returns on Linux
	var used unix.Timespec
	if err := unix.ClockGettime(clock, &used); err != nil {
		r.Fatalf("read the CPU time of process %d: %v", pid, err)
	}
	return time.Duration(used.Nano())
}

// FreeAddr returns a free loopback address whose port is below the kernel's ephemeral range.
func (r *Run) FreeAddr() string {
	listener, err := load.ListenLowPort()
	r.Must(err)
	defer listener.Close()
	return listener.Addr().String()
}

// DiskBytes returns the size of the blocks of all files below dir, like du.
func (r *Run) DiskBytes(dir string) (total int64) {
	r.ForEachFile(dir, func(path string) error {
		var stat unix.Stat_t
		err := unix.Stat(path, &stat)
		total += stat.Blocks * 512
		return err
	})
	return total
}

// MountTmpfs mounts a file system of the given size on dir until the scenario ends. It skips the scenario if that is
// not permitted.
func (r *Run) MountTmpfs(dir string, sizeBytes int64) {
	if err := unix.Mount("tmpfs", dir, "tmpfs", 0, fmt.Sprint("mode=700,size=", sizeBytes)); err != nil {
		r.Skipf("this scenario needs root to mount a file system: %v", err)
	}
	r.Cleanup(func() { r.Must(unix.Unmount(dir, unix.MNT_DETACH)) })
}

// ProcessField returns the number that follows "name:" in a file of /proc/PID, such as VmHWM in status.
func ProcessField(pid int, file, name string) (int64, error) {
	text, err := os.ReadFile(fmt.Sprintf("/proc/%d/%s", pid, file))
	if err != nil {
		return 0, err
	}
	words := strings.Fields(string(text))
	i := slices.Index(words, name+":")
	if i < 0 {
		return 0, fmt.Errorf("/proc/%d/%s has no field %s", pid, file, name)
	}
	return strconv.ParseInt(words[i+1], 10, 64)
}

// StartProxy forwards TCP connections to target until the scenario ends, and returns its own address. Responses pass
// unchanged, whereas forward copies the data of the client, and returns when the connection has ended.
func (r *Run) StartProxy(target string, forward func(to, from net.Conn)) string {
	listener, err := load.ListenLowPort()
	r.Must(err)
	context.AfterFunc(r.ctx, func() { listener.Close() })
	var tasks sync.WaitGroup
	r.Cleanup(tasks.Wait)
	serve := func(near net.Conn) {
		defer near.Close()
		// A dial can block forever if a fault resets its socket while it connects.
		far, err := net.DialTimeout("tcp", target, 10*time.Second)
		if err != nil {
			return
		}
		defer far.Close()
		defer context.AfterFunc(r.ctx, func() { far.Close() })()
		tasks.Go(func() {
			io.Copy(near, far)
			near.Close()
		})
		forward(far, near)
	}
	tasks.Go(func() {
		for near, err := listener.Accept(); err == nil; near, err = listener.Accept() {
			tasks.Go(func() { serve(near) })
		}
	})
	return listener.Addr().String()
}

// NewCertificate returns a self-signed certificate for localhost, 127.0.0.1 and ips, and its key, in PEM format.
func NewCertificate(lifetime time.Duration, ips ...net.IP) (certificatePEM, keyPEM []byte, err error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, nil, err
	}
	template := &x509.Certificate{
		DNSNames: []string{"localhost"}, IPAddresses: append([]net.IP{{127, 0, 0, 1}}, ips...),
		NotBefore: time.Now().Add(-365 * 24 * time.Hour), NotAfter: time.Now().Add(lifetime),
	}
	template.Subject.CommonName = "localhost"
	certificateDER, certificateErr := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	keyDER, keyErr := x509.MarshalPKCS8PrivateKey(key)
	return pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: certificateDER}),
		pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: keyDER}), errors.Join(certificateErr, keyErr)
}
