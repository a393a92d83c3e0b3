package httpstore

import (
	"context"
	"crypto/md5"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"time"

	"felix/broker/internal/objstore"
	"felix/core/pace"
	"felix/core/silence"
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
)

// A Transport passes the progress of the bodies of requests and responses to objstore.ReportProgress.
type Transport struct{ *http.Transport }

// RoundTrip implements http.RoundTripper.
func (t Transport) RoundTrip(original *http.Request) (*http.Response, error) {
	ctx := original.Context()
	request := original.WithContext(ctx)
	request.Body = reportingBody(ctx, original.Body)
	if original.GetBody != nil {
		request.GetBody = func() (io.ReadCloser, error) {
			body, err := original.GetBody()
			return reportingBody(ctx, body), err
		}
	}
	response, err := t.Transport.RoundTrip(request)
	if err == nil {
		response.Body = reportingBody(ctx, response.Body)
	}
	return response, err
}

type readCloser struct {
	io.Reader
	io.Closer
}

func reportingBody(ctx context.Context, body io.ReadCloser) io.ReadCloser {
	if body == nil || body == http.NoBody {
		return body
	}
	return readCloser{&silence.Reader{From: body, OnProgress: func() { objstore.ReportProgress(ctx) }}, body}
}

// NewTransport returns a transport that uses the environment's proxy and the system's certificates. It uses HTTP/1.1,
// because parallel requests are faster on separate connections.
func NewTransport() Transport {
	return Transport{&http.Transport{
		Proxy:                 http.ProxyFromEnvironment,
		DialContext:           dial,
		TLSHandshakeTimeout:   stallTimeout,
		ResponseHeaderTimeout: stallTimeout,
		IdleConnTimeout:       idleTimeout,
		MaxIdleConnsPerHost:   maxIdleConns,
		DisableCompression:    true,
	}}
}

func dial(ctx context.Context, network, addr string) (net.Conn, error) {
	conn, err := (&net.Dialer{Timeout: dialTimeout}).DialContext(ctx, network, addr)
	if err != nil {
		return nil, err
	}
	return &yieldingConn{Conn: conn}, nil
}

// A yieldingConn keeps an upload over a fast network from occupying a processor. It has one writer at a time.
type yieldingConn struct {
	net.Conn
	sentBytes int // since the last yield
}

func (c *yieldingConn) Write(p []byte) (written int, err error) {
	for step := range slices.Chunk(p, pace.StepBytes) {
		n, err := c.Conn.Write(step)
		written += n
		if err != nil {
			return written, err
		}
		c.sentBytes += n
		if c.sentBytes >= pace.StepBytes {
			pace.Yield(c.sentBytes)
			c.sentBytes = 0
		}
	}
	return written, nil
}

// ContentMD5 returns the checksum with which a server rejects an upload that was corrupted in transit. MD5 is the only
// algorithm that all servers support. The function yields its CPU regularly, so that it does not delay an event loop.
func ContentMD5(data []byte) []byte {
	sum := md5.New()
	for step := range slices.Chunk(data, pace.StepBytes) {
		sum.Write(step)
		pace.Yield(len(step))
	}
	return sum.Sum(nil)
}

// ReadRange reads and closes the body of the response to a request for length bytes at offset. contentLength and
// contentRange are the response's headers. It fails if the body is incomplete, or if it is not the requested range.
func ReadRange(body io.ReadCloser, contentLength int64, contentRange string, offset, length int64) ([]byte, error) {
	defer body.Close()
	startsAtOffset := contentRange == "" && offset == 0 || strings.HasPrefix(contentRange, fmt.Sprintf("bytes %d-", offset))
	endsEarly := contentLength < length && contentRange != "" &&
		!strings.HasSuffix(contentRange, fmt.Sprintf("/%d", offset+contentLength))
	if !startsAtOffset || endsEarly || contentLength < 0 || contentLength > length {
		return nil, fmt.Errorf("requested %d bytes at offset %d, but the response has length %d and range %q; "+
			"use an endpoint that supports ranges", length, offset, contentLength, contentRange)
	}
	data := make([]byte, contentLength)
	if _, err := io.ReadFull(body, data); err != nil {
		return nil, fmt.Errorf("read the response: %w", err)
	}
	return data, nil
}
