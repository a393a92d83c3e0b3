// Package httpstore holds the HTTP code that the backends for S3 and Azure Blob Storage share.
package httpstore

import (
	"crypto/md5"
	"fmt"
	"io"
	"net"
	"net/http"
	"runtime"
	"slices"
	"strings"
	"time"
)

const (
	// Attempts is how often the libraries send a request that fails transiently.
	Attempts = 3
	// stallTimeout ends an attempt on a dead connection early enough for another attempt within the request's deadline.
	stallTimeout = 15 * time.Second
	dialTimeout  = 5 * time.Second
	idleTimeout  = time.Minute
	// maxIdleConns exceeds the number of an objstore.Client's slots, so that a burst of requests reuses its connections.
	maxIdleConns = 128
	// checksumStepBytes takes about 100 us.
	checksumStepBytes = 64 << 10
)

// NewTransport returns a transport that uses the environment's proxy and the system's certificates. It uses HTTP/1.1,
// because parallel requests are faster on separate connections.
func NewTransport() *http.Transport {
	return &http.Transport{
		Proxy:                 http.ProxyFromEnvironment,
		DialContext:           (&net.Dialer{Timeout: dialTimeout}).DialContext,
		TLSHandshakeTimeout:   stallTimeout,
		ResponseHeaderTimeout: stallTimeout,
		IdleConnTimeout:       idleTimeout,
		MaxIdleConnsPerHost:   maxIdleConns,
		DisableCompression:    true,
	}
}

// ContentMD5 returns the checksum with which a server rejects an upload that was corrupted in transit. MD5 is the only
// algorithm that all servers support. The function yields its CPU regularly, so that it does not delay an event loop.
func ContentMD5(data []byte) []byte {
	sum := md5.New()
	for step := range slices.Chunk(data, checksumStepBytes) {
		sum.Write(step)
		runtime.Gosched()
	}
	return sum.Sum(nil)
}

// ReadRange reads and closes the body of the response to a request for length bytes at offset. contentLength and
// contentRange are the response's headers. It fails if the body is incomplete, or if it is not the requested range.
func ReadRange(body io.ReadCloser, contentLength int64, contentRange string, offset, length int64) ([]byte, error) {
	defer body.Close()
	startsAtOffset := contentRange == "" && offset == 0 || strings.HasPrefix(contentRange, fmt.Sprintf("bytes %d-", offset))
	if !startsAtOffset || contentLength < 0 || contentLength > length {
		return nil, fmt.Errorf("requested %d bytes at offset %d, but the response has length %d and range %q; "+
			"use an endpoint that supports ranges", length, offset, contentLength, contentRange)
	}
	data := make([]byte, contentLength)
	if _, err := io.ReadFull(body, data); err != nil {
		return nil, fmt.Errorf("read the response: %w", err)
	}
	return data, nil
}
