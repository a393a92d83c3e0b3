package main

import (
	"cmp"
	"context"
	"encoding/base64"
	"flag"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob"
	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"

	"felix/core/pace"
)

// A storeKind names a server for objects.
type storeKind string

const (
	seaweedFS storeKind = "seaweedfs"
	azurite   storeKind = "azurite"
	inMemory  storeKind = "memory" // see memoryS3
)

var storeOverride = flag.String("store", "", "bucket/: use seaweedfs, azurite or memory instead of the scenario's server")

const (
	seaweedFSPackage = "seaweedfs=4.18"
	azuritePackage   = "azurite@3.37.0"

	bucketName   = "felix"
	storeAccount = "harness"
	storeSecret  = "only-for-loopback"
)

// An objectStore is an empty bucket behind a proxy, which counts and delays the brokers' requests.
type objectStore struct {
	kind   storeKind
	url    string   // for --object-store
	env    []string // has the credentials
	server http.Handler
	ctx    context.Context // ends all delays

	delayNanos         atomic.Int64
	requests, uploads  atomic.Int64
	fetchedTieredBytes atomic.Int64
}

// startObjectStore installs a server if necessary, and runs it until the scenario ends.
func (r *run) startObjectStore(kind storeKind) *objectStore {
	s := &objectStore{kind: cmp.Or(storeKind(*storeOverride), kind), ctx: r.Context()}
	proxy := httptest.NewUnstartedServer(s)
	endpoint := "http://" + proxy.Listener.Addr().String()
	s.url = fmt.Sprintf("s3://%s/cluster?region=us-east-1&endpoint=%s", bucketName, endpoint)
	s.env = []string{"AWS_ACCESS_KEY_ID=" + storeAccount, "AWS_SECRET_ACCESS_KEY=" + storeSecret}
	switch s.kind {
	case seaweedFS:
		s.server = r.forwardTo(r.startSeaweedFS())
	case azurite:
		key := base64.StdEncoding.EncodeToString([]byte(storeSecret))
		s.server = r.forwardTo(r.startAzurite(key))
		s.url = fmt.Sprintf("azblob://%s/cluster?account=%s&endpoint=%s/%[2]s", bucketName, storeAccount, endpoint)
		s.env = []string{"AZURE_STORAGE_KEY=" + key}
	case inMemory:
		s.server = new(memoryS3)
	default:
		r.Fatalf("-store is %q; use seaweedfs, azurite or memory", s.kind)
	}
	proxy.Start()
	r.Cleanup(proxy.Close)
	return s
}

func (s *objectStore) ServeHTTP(w http.ResponseWriter, request *http.Request) {
	s.requests.Add(1)
	if !pace.Sleep(s.ctx, time.Duration(s.delayNanos.Load())) {
		panic(http.ErrAbortHandler)
	}
	if request.Method == http.MethodPut {
		s.uploads.Add(1)
	}
	if request.Method == http.MethodGet && strings.Contains(request.URL.Path, "/tier/") {
		w = countingResponse{w, &s.fetchedTieredBytes}
	}
	s.server.ServeHTTP(w, request)
}

type countingResponse struct {
	http.ResponseWriter
	bytes *atomic.Int64
}

func (w countingResponse) Write(p []byte) (int, error) {
	w.bytes.Add(int64(len(p)))
	return w.ResponseWriter.Write(p)
}

// forwardTo returns a proxy that keeps the Host header, which the signature of a request covers.
func (r *run) forwardTo(addr string) http.Handler {
	transport := &http.Transport{MaxIdleConnsPerHost: 64, DisableCompression: true}
	r.Cleanup(transport.CloseIdleConnections)
	proxy := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: addr})
	proxy.Transport = transport
	return proxy
}

func (r *run) startSeaweedFS() (addr string) {
	conda := "micromamba"
	if _, err := exec.LookPath(conda); err != nil {
		conda = "conda"
	}
	weed := r.install(seaweedFSPackage, "bin/weed", conda, "create", "-q", "-y", "--override-channels", "-c", "conda-forge", "--prefix")
	dir := r.TempDir()
	config := filepath.Join(dir, "s3.json")
	const identities = `{"identities": [{"name": "felix", "actions": ["Admin"], "credentials": [{"accessKey": %q, "secretKey": %q}]}]}`
	r.Must(os.WriteFile(config, fmt.Appendf(nil, identities, storeAccount, storeSecret), 0o600))
	addr = r.FreeAddr()
	server := exec.Command(weed, "server", "-dir", dir, "-ip", "127.0.0.1", "-master.telemetry=false",
		"-master.volumeSizeLimitMB", "1024", "-volume.max", "100", "-filer.localSocket", filepath.Join(dir, "filer"),
		"-s3", "-s3.config", config, "-s3.localSocket", filepath.Join(dir, "s3"), "-s3.port.iceberg", "0", "-s3.port", portOf(addr))
	for _, service := range []string{"master", "volume", "filer"} {
		server.Args = append(server.Args, "-"+service+".port", portOf(r.FreeAddr()))
	}
	c, err := minio.New(addr, &minio.Options{Creds: credentials.NewStaticV4(storeAccount, storeSecret, ""), MaxRetries: 1})
	r.Must(err)
	r.startServer(server, func() error { return c.MakeBucket(r.Context(), bucketName, minio.MakeBucketOptions{}) })
	return addr
}

func (r *run) startAzurite(key string) (addr string) {
	program := r.install(azuritePackage, "node_modules/.bin/azurite-blob", "npm", "install", "--no-audit", "--no-fund", "--prefix")
	addr = r.FreeAddr()
	server := exec.Command(program, "--silent", "--disableTelemetry", "--skipApiVersionCheck",
		"--location", r.TempDir(), "--blobPort", portOf(addr))
	server.Env = []string{"AZURITE_ACCOUNTS=" + storeAccount + ":" + key}
	credential, err := azblob.NewSharedKeyCredential(storeAccount, key)
	r.Must(err)
	c, err := azblob.NewClientWithSharedKeyCredential("http://"+addr+"/"+storeAccount, credential, nil)
	r.Must(err)
	r.startServer(server, func() error {
		_, err := c.CreateContainer(r.Context(), bucketName, nil)
		return err
	})
	return addr
}

func portOf(addr string) string { return addr[strings.LastIndexByte(addr, ':')+1:] }

// install returns the path of a package's program in the user's cache. If the program is missing, it runs the installer
// with a directory and the package as further arguments.
func (r *run) install(pkg, program string, installer ...string) string {
	cache, err := os.UserCacheDir()
	r.Must(err)
	dir := filepath.Join(cache, "felix-ci", strings.NewReplacer("=", "-", "@", "-").Replace(pkg))
	program = filepath.Join(dir, program)
	if _, err := os.Stat(program); err == nil {
		return program
	}
	output, err := exec.CommandContext(r.Context(), installer[0], append(installer[1:], dir, pkg)...).CombinedOutput()
	if err != nil {
		r.Fatalf("install %s with %s: %v\n%s", pkg, installer[0], err, output)
	}
	return program
}

// startServer starts a process, and calls createBucket until it succeeds.
func (r *run) startServer(server *exec.Cmd, createBucket func() error) {
	server.Dir = r.TempDir()
	log, err := os.Create(filepath.Join(server.Dir, "log"))
	r.Must(err)
	defer log.Close()
	server.Stdout, server.Stderr = log, log
	server.Env = append(server.Env, "PATH="+os.Getenv("PATH"), "TMPDIR="+server.Dir)
	server.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	r.Must(server.Start())
	r.Cleanup(func() {
		server.Process.Kill()
		server.Wait()
	})
	_, isReady := r.Poll(250*time.Millisecond, 2*time.Minute, func() bool {
		err = createBucket()
		return err == nil
	})
	if !isReady {
		r.Fatalf("create a bucket in %s: %v\n%s", server.Path, err, r.readFile(log.Name()))
	}
}
