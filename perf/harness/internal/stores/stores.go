// Package stores runs servers for S3 and Azure Blob Storage on loopback. It installs them in the user's cache directory,
// with micromamba or conda, and with npm.
package stores

import (
	"context"
	"encoding/base64"
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"time"

	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob"
	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"

	"felix/core/pace"
	"felix/perf/harness/internal/scenario"
)

// A Kind names a server for objects.
type Kind string

// These are the available servers.
const (
	SeaweedFS Kind = "seaweedfs"
	Azurite   Kind = "azurite"
	InMemory  Kind = "memory" // see memoryS3
)

const (
	// Versions 4.12 to 4.20 can keep a CPU busy; see https://github.com/seaweedfs/seaweedfs/issues/9045.
	seaweedFSPackage = "seaweedfs=4.09"
	azuritePackage   = "azurite@3.37.0"

	bucketName   = "felix"
	storeAccount = "harness"
	storeSecret  = "only-for-loopback"
)

// A Store is an empty bucket behind a proxy, which counts and delays the brokers' requests.
type Store struct {
	Kind   Kind
	URL    string   // for --object-store
	Env    []string // has the credentials
	server http.Handler
	addr   string          // of the proxy
	ctx    context.Context // ends all delays

	DelayNanos         atomic.Int64
	Requests, Uploads  atomic.Int64
	FetchedTieredBytes atomic.Int64
}

// Start installs a server if necessary, and runs it until the scenario ends.
func Start(r *scenario.Run, kind Kind) *Store {
	s := &Store{Kind: kind, ctx: r.Context()}
	proxy := httptest.NewUnstartedServer(s)
	s.addr = proxy.Listener.Addr().String()
	endpoint := "http://" + s.addr
	s.URL = fmt.Sprintf("s3://%s/cluster?region=us-east-1&endpoint=%s", bucketName, endpoint)
	s.Env = []string{"AWS_ACCESS_KEY_ID=" + storeAccount, "AWS_SECRET_ACCESS_KEY=" + storeSecret}
	switch s.Kind {
	case SeaweedFS:
		s.server = forwardTo(r, startSeaweedFS(r))
	case Azurite:
		key := base64.StdEncoding.EncodeToString([]byte(storeSecret))
		s.server = forwardTo(r, startAzurite(r, key))
		s.URL = fmt.Sprintf("azblob://%s/cluster?account=%s&endpoint=%s/%[2]s", bucketName, storeAccount, endpoint)
		s.Env = []string{"AZURE_STORAGE_KEY=" + key}
	case InMemory:
		s.server = new(memoryS3)
	default:
		r.Fatalf("the kind of store is %q; use seaweedfs, azurite or memory", s.Kind)
	}
	proxy.Start()
	r.Cleanup(proxy.Close)
	return s
}

func newS3Client(addr string) (*minio.Client, error) {
	return minio.New(addr, &minio.Options{Creds: credentials.NewStaticV4(storeAccount, storeSecret, ""), MaxRetries: 1})
}

// Count lists the bucket of a SeaweedFS store, and returns the number and the total size of its objects.
func (s *Store) Count(ctx context.Context) (objects, bytes int64, err error) {
	c, err := newS3Client(s.addr)
	if err != nil {
		return 0, 0, err
	}
	for object := range c.ListObjectsIter(ctx, bucketName, minio.ListObjectsOptions{Recursive: true}) {
		if object.Err != nil {
			return 0, 0, object.Err
		}
		objects++
		bytes += object.Size
	}
	return objects, bytes, nil
}

func (s *Store) ServeHTTP(w http.ResponseWriter, request *http.Request) {
	s.Requests.Add(1)
	if !pace.Sleep(s.ctx, time.Duration(s.DelayNanos.Load())) {
		panic(http.ErrAbortHandler)
	}
	if request.Method == http.MethodPut {
		s.Uploads.Add(1)
	}
	if request.Method == http.MethodGet && strings.Contains(request.URL.Path, "/tier/") {
		w = countingResponse{w, &s.FetchedTieredBytes}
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
func forwardTo(r *scenario.Run, addr string) http.Handler {
	transport := &http.Transport{MaxIdleConnsPerHost: 64, DisableCompression: true}
	r.Cleanup(transport.CloseIdleConnections)
	proxy := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: addr})
	proxy.Transport = transport
	proxy.ErrorLog = slog.NewLogLogger(slog.DiscardHandler, slog.LevelError) // A killed broker abandons its requests.
	return proxy
}

func startSeaweedFS(r *scenario.Run) (addr string) {
	conda := "micromamba"
	if _, err := exec.LookPath(conda); err != nil {
		conda = "conda"
	}
	weed := install(r, seaweedFSPackage, "bin/weed", conda, "create", "-q", "-y", "--override-channels", "-c", "conda-forge", "--prefix")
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
	c, err := newS3Client(addr)
	r.Must(err)
	startServer(r, server, func() error { return c.MakeBucket(r.Context(), bucketName, minio.MakeBucketOptions{}) })
	return addr
}

func startAzurite(r *scenario.Run, key string) (addr string) {
	program := install(r, azuritePackage, "node_modules/.bin/azurite-blob", "npm", "install", "--no-audit", "--no-fund", "--prefix")
	addr = r.FreeAddr()
	server := exec.Command(program, "--silent", "--disableTelemetry", "--skipApiVersionCheck",
		"--location", r.TempDir(), "--blobPort", portOf(addr))
	server.Env = []string{"AZURITE_ACCOUNTS=" + storeAccount + ":" + key}
	credential, err := azblob.NewSharedKeyCredential(storeAccount, key)
	r.Must(err)
	c, err := azblob.NewClientWithSharedKeyCredential("http://"+addr+"/"+storeAccount, credential, nil)
	r.Must(err)
	startServer(r, server, func() error {
		_, err := c.CreateContainer(r.Context(), bucketName, nil)
		return err
	})
	return addr
}

func portOf(addr string) string { return addr[strings.LastIndexByte(addr, ':')+1:] }

// install returns the path of a package's program in the user's cache. If the program is missing, it runs the installer
// with a directory and the package as further arguments.
func install(r *scenario.Run, pkg, program string, installer ...string) string {
	cache, err := os.UserCacheDir()
	r.Must(err)
	dir := filepath.Join(cache, "felix-ci", strings.NewReplacer("=", "-", "@", "-").Replace(pkg))
	program = filepath.Join(dir, program)
	if _, err := os.Stat(program); err == nil {
		return program
	}
	r.Output(exec.CommandContext(r.Context(), installer[0], append(installer[1:], dir, pkg)...))
	return program
}

// startServer starts a process, and calls createBucket until it succeeds.
func startServer(r *scenario.Run, server *exec.Cmd, createBucket func() error) {
	server.Dir = r.TempDir()
	log, err := os.Create(filepath.Join(server.Dir, "log"))
	r.Must(err)
	defer log.Close()
	server.Stdout, server.Stderr = log, log
	server.Env = append(server.Env, "PATH="+os.Getenv("PATH"), "TMPDIR="+server.Dir)
	r.Spawn(server)
	_, isReady := r.Poll(250*time.Millisecond, 2*time.Minute, func() bool {
		err = createBucket()
		return err == nil
	})
	if !isReady {
		output, _ := os.ReadFile(log.Name()) // It only explains the failure.
		r.Fatalf("create a bucket in %s: %v\n%s", server.Path, err, output)
	}
}
