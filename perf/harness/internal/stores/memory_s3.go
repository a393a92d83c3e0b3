package stores

import (
	"bytes"
	"encoding/xml"
	"fmt"
	"io"
	"net/http"
	"net/http/httputil"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

// A memoryS3 serves the four requests that a broker sends to S3, and checks no signature. It is for measurements of speed,
// because a real server would take from the broker the CPUs and the disk that it does not share in production.
type memoryS3 struct {
	objects sync.Map // from key to memoryObject
}

// A memoryObject has the exported fields of an entry in a listing.
type memoryObject struct {
	Key          string
	Size         int64
	LastModified time.Time
	data         []byte
}

func (s *memoryS3) ServeHTTP(w http.ResponseWriter, request *http.Request) {
	_, key, _ := strings.Cut(request.URL.Path[1:], "/")
	stored, exists := s.objects.Load(key)
	w.Header().Set("ETag", `"immutable"`)
	switch {
	case key == "":
		s.list(w, request.FormValue("prefix"), request.FormValue("start-after"))
	case request.Method == http.MethodPut:
		whenIdle(func() { s.put(w, request, key) })
	case request.Method == http.MethodDelete:
		s.objects.Delete(key)
		w.WriteHeader(http.StatusNoContent)
	case exists:
		object := stored.(memoryObject)
		http.ServeContent(w, request, "", object.LastModified, bytes.NewReader(object.data))
	default:
		http.Error(w, "<Error><Code>NoSuchKey</Code></Error>", http.StatusNotFound)
	}
}

// idleThreads returns the queue of some threads that any other thread preempts. They never end, because the end of a
// thread stops the brokers that it has started.
var idleThreads = sync.OnceValue(func() chan<- func() {
	jobs := make(chan func())
	for range IdleThreadCount {
		go func() {
			runtime.LockOSThread()
			if err := unix.SchedSetAttr(0, &unix.SchedAttr{Policy: unix.SCHED_IDLE}, 0); err != nil {
				panic(fmt.Errorf("lower the priority of the store: %w", err))
			}
			for job := range jobs {
				job()
			}
		}()
	}
	return jobs
})

// IdleThreadCount is the number of threads on which an InMemory store copies data.
const IdleThreadCount = 8

// whenIdle calls f on one of the idleThreads, and waits for it.
func whenIdle(f func()) {
	done := make(chan struct{})
	idleThreads() <- func() {
		defer close(done)
		f()
	}
	<-done
}

func (s *memoryS3) put(w http.ResponseWriter, request *http.Request, key string) {
	body, size := io.Reader(request.Body), request.ContentLength
	if decoded, err := strconv.ParseInt(request.Header.Get("X-Amz-Decoded-Content-Length"), 10, 64); err == nil {
		body, size = httputil.NewChunkedReader(body), decoded
	}
	data := make([]byte, max(size, 0))
	if _, err := io.ReadFull(body, data); err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}
	s.objects.Store(key, memoryObject{Key: key, Size: size, LastModified: time.Now().UTC(), data: data})
}

func (s *memoryS3) list(w io.Writer, prefix, startAfter string) {
	var result struct {
		XMLName  xml.Name `xml:"ListBucketResult"`
		Contents []memoryObject
	}
	for key, object := range s.objects.Range {
		if strings.HasPrefix(key.(string), prefix) && key.(string) > startAfter {
			result.Contents = append(result.Contents, object.(memoryObject))
		}
	}
	slices.SortFunc(result.Contents, func(a, b memoryObject) int { return strings.Compare(a.Key, b.Key) })
	_ = xml.NewEncoder(w).Encode(result) // The client reports a truncated response.
}
