package api

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"encoding/json/jsontext"
	jsonv2 "encoding/json/v2"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"
)

// maxResponseBytes limits a response that is read into memory. An execution trace and the status of
// 10,000 streams are both far smaller.
const maxResponseBytes = 256 << 20

// A Client sends requests to the admin listener of one broker. It never retries, and it never
// follows a redirect, so the token is sent to BaseURL only.
//
// A Client is safe for concurrent use as long as its fields are not modified.
type Client struct {
	// BaseURL is the scheme, host and port of the admin listener, such as "https://broker-1:9090".
	BaseURL string
	// Token returns the bearer token for a request: an API key, an identity provider's token, or a
	// felix token for [AudienceControlPlane]. If Token is nil or returns an empty string, the request
	// has no Authorization header. An error from Token is returned to the caller unchanged.
	Token func(context.Context) (string, error)
	// AllowInsecureHTTP allows sending the token over plain HTTP to a host other than this machine.
	// Without it, such a request fails with [ErrInsecureHTTP].
	AllowInsecureHTTP bool
	// Transport sends the requests. If it is nil, [http.DefaultTransport] is used.
	Transport http.RoundTripper
	// Timeout limits each request, including the time to read the response. Zero means no limit.
	// It does not apply to [Client.Open].
	Timeout time.Duration
	// RestartTimeoutOnProgress makes [Client.Do] restart Timeout whenever a part of a successful response
	// arrives, so that a large response can cross a slow link.
	RestartTimeoutOnProgress bool
	// DisableKeepAlives closes the connection after each request, so that no idle connection or
	// goroutine remains.
	DisableKeepAlives bool
}

// NewSocketClient returns a client for the admin Unix socket at path. The socket needs no token: it
// grants every permission to root and to the user who runs the broker, and rejects other users.
func NewSocketClient(path string) *Client {
	dial := func(ctx context.Context, _, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "unix", path)
	}
	return &Client{
		BaseURL:           "http://localhost",
		Transport:         &http.Transport{DialContext: dial},
		DisableKeepAlives: true,
	}
}

// StaticToken returns a function for [Client.Token] that always returns token.
func StaticToken(token string) func(context.Context) (string, error) {
	return func(context.Context) (string, error) { return token, nil }
}

// TenantPath returns the escaped URL path of a tenant.
func TenantPath(tenant string) string { return "/v1/tenants/" + url.PathEscape(tenant) }

// NamespacePath returns the escaped URL path of a namespace.
func NamespacePath(tenant, namespace string) string {
	return TenantPath(tenant) + "/namespaces/" + url.PathEscape(namespace)
}

// Do sends a request, waits for the response and returns its HTTP status code. The path must be
// escaped and may include a query. A non-nil body is sent as JSON. If out is a *[]byte, it receives
// the raw response body. Otherwise a non-nil out receives the decoded JSON.
//
// If the broker rejects the request, the error is an [*Error]. Other errors are [ErrInvalidUTF8],
// [ErrInvalidName], [ErrTLSRequired], [ErrInsecureHTTP], [*UnexpectedResponseError] and the errors of
// Token and Transport.
func (c *Client) Do(ctx context.Context, method, path string, body, out any) (status int, err error) {
	ctx, onProgress, cancel := c.withRestartableTimeout(ctx)
	defer cancel()
	response, err := c.send(ctx, method, path, body)
	if err != nil {
		return 0, err
	}
	defer response.Body.Close()
	if response.StatusCode >= http.StatusMultipleChoices {
		return response.StatusCode, readError(response, path)
	}
	response.Body = progressReader{response.Body, onProgress}
	return response.StatusCode, readResponse(response, path, out)
}

// Open sends a GET request and returns the response body without buffering it. It is meant for large
// responses such as /v1/backup. The caller must close the body. Errors are as for [Client.Do].
func (c *Client) Open(ctx context.Context, path string) (io.ReadCloser, error) {
	response, err := c.send(ctx, http.MethodGet, path, nil)
	if err != nil {
		return nil, err
	}
	if response.StatusCode != http.StatusOK {
		defer response.Body.Close()
		return nil, readError(response, path)
	}
	return response.Body, nil
}

// Readiness reports whether the broker is ready to serve clients. It needs no token. A broker that
// is not ready is not an error, although it responds with status 503.
func (c *Client) Readiness(ctx context.Context) (Readiness, error) {
	const path = "/ready"
	var readiness Readiness
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	response, err := c.send(ctx, http.MethodGet, path, nil)
	if err != nil {
		return readiness, err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK && response.StatusCode != http.StatusServiceUnavailable {
		return readiness, readError(response, path)
	}
	err = readResponse(response, path, &readiness)
	return readiness, err
}

// Cluster returns the state of the cluster as the broker sees it. Errors are as for [Client.Do].
func (c *Client) Cluster(ctx context.Context) (*ClusterReport, error) {
	report := new(ClusterReport)
	if _, err := c.Do(ctx, http.MethodGet, "/v1/cluster", nil, report); err != nil {
		return nil, err
	}
	return report, nil
}

// Page sizes of most lists, in items. The query parameter limit selects the size.
const (
	DefaultPageSize = 1000
	MaxPageSize     = 10000
)

// A List is one page of a list response.
type List[T any] struct {
	Items []T `json:"items"`
	// NextCursor is the value of the query parameter cursor for the next page. It is empty on the
	// last page.
	NextCursor string `json:"next_cursor,omitempty"`
}

// ListAll requests every page of the list at path and returns all items. The query may be nil and is
// not modified. Errors are as for [Client.Do].
func ListAll[T any](ctx context.Context, c *Client, path string, query url.Values) ([]T, error) {
	pageQuery := url.Values{}
	maps.Copy(pageQuery, query)
	items := []T{}
	for {
		var page List[T]
		if _, err := c.Do(ctx, http.MethodGet, path+"?"+pageQuery.Encode(), nil, &page); err != nil {
			return nil, err
		}
		items = append(items, page.Items...)
		if page.NextCursor == "" {
			return items, nil
		}
		pageQuery.Set("cursor", page.NextCursor)
	}
}

func (c *Client) withTimeout(ctx context.Context) (context.Context, context.CancelFunc) {
	if c.Timeout == 0 {
		return context.WithCancel(ctx)
	}
	return context.WithTimeout(ctx, c.Timeout)
}

// withRestartableTimeout is like withTimeout, and also implements RestartTimeoutOnProgress.
func (c *Client) withRestartableTimeout(parent context.Context) (ctx context.Context, onProgress, cancel func()) {
	if c.Timeout == 0 || !c.RestartTimeoutOnProgress {
		ctx, cancel = c.withTimeout(parent)
		return ctx, func() {}, cancel
	}
	ctx, cancelWith := context.WithCancelCause(parent)
	timer := time.AfterFunc(c.Timeout, func() { cancelWith(context.DeadlineExceeded) })
	return ctx, func() { timer.Reset(c.Timeout) }, func() {
		timer.Stop()
		cancelWith(nil)
	}
}

// A progressReader calls onProgress after each read that returns data.
type progressReader struct {
	io.ReadCloser
	onProgress func()
}

// maxProgressReadBytes limits a read, because net/http fills the whole buffer from a large chunk of a response.
const maxProgressReadBytes = 16 << 10

func (r progressReader) Read(b []byte) (int, error) {
	n, err := r.ReadCloser.Read(b[:min(len(b), maxProgressReadBytes)])
	if n > 0 {
		r.onProgress()
	}
	return n, err
}

// send sends one request and returns the response, whatever its status.
func (c *Client) send(ctx context.Context, method, path string, body any) (*http.Response, error) {
	if hasInvalidName(path) {
		return nil, ErrInvalidName
	}
	var content io.Reader
	if body != nil {
		encoded, err := encodeBody(body)
		if err != nil {
			return nil, err
		}
		content = bytes.NewReader(encoded)
	}
	request, err := http.NewRequestWithContext(ctx, method, strings.TrimSuffix(c.BaseURL, "/")+path, content)
	if err != nil {
		return nil, err
	}
	request.Close = c.DisableKeepAlives
	if body != nil {
		request.Header.Set("Content-Type", "application/json")
	}
	if c.Token != nil {
		token, err := c.Token(ctx)
		if err != nil {
			return nil, err
		}
		if token != "" && !c.AllowInsecureHTTP && IsInsecureURL(request.URL) {
			return nil, ErrInsecureHTTP
		}
		if token != "" {
			request.Header.Set("Authorization", "Bearer "+token)
		}
	}
	return cmp.Or(c.Transport, http.DefaultTransport).RoundTrip(request)
}

// encodeBody is like json.Marshal, but returns ErrInvalidUTF8 instead of changing a string.
func encodeBody(body any) ([]byte, error) {
	encoded, err := jsonv2.Marshal(body, json.DefaultOptionsV1(), jsontext.AllowInvalidUTF8(false))
	if err == nil {
		return encoded, nil
	}
	// The error for invalid UTF-8 is not exported, but it is the only one that json.Marshal does not return.
	if _, err := json.Marshal(body); err != nil {
		return nil, fmt.Errorf("api: encode request: %w", err)
	}
	return nil, ErrInvalidUTF8
}

// IsInsecureURL reports whether a request to u would leave this machine unencrypted: u uses plain
// HTTP, and its host is neither localhost nor a loopback address.
func IsInsecureURL(u *url.URL) bool {
	host := u.Hostname()
	return u.Scheme == "http" && host != "localhost" && !net.ParseIP(host).IsLoopback()
}

// hasInvalidName reports whether an escaped path of the REST API has a segment that is empty, "." or "..".
func hasInvalidName(path string) bool {
	path, _, _ = strings.Cut(path, "?")
	names, isAPI := strings.CutPrefix(path, "/v1/")
	return isAPI && slices.ContainsFunc(strings.Split(names, "/"), func(name string) bool {
		return name == "" || name == "." || name == ".."
	})
}

// readResponse reads the body of a successful response into out, as described at [Client.Do].
func readResponse(response *http.Response, path string, out any) error {
	body, err := io.ReadAll(io.LimitReader(response.Body, maxResponseBytes))
	if err != nil {
		return err
	}
	if raw, ok := out.(*[]byte); ok {
		*raw = body
		return nil
	}
	if out != nil && json.Unmarshal(body, out) != nil {
		return unexpectedResponse(response, path)
	}
	return nil
}

// readError converts a failure response to an error.
func readError(response *http.Response, path string) error {
	var body []byte
	if err := readResponse(response, path, &body); err != nil {
		return err
	}
	// net/http's TLS server sends this plain text, and no code, to a client that does not use TLS.
	if bytes.Contains(body, []byte("HTTP request to an HTTPS server")) && !json.Valid(body) {
		return ErrTLSRequired
	}
	rejection := &Error{Status: response.StatusCode}
	if json.Unmarshal(body, rejection) != nil || rejection.Message == "" {
		return unexpectedResponse(response, path)
	}
	return rejection
}

func unexpectedResponse(response *http.Response, path string) error {
	path, _, _ = strings.Cut(path, "?")
	return &UnexpectedResponseError{Status: response.StatusCode, Path: path}
}
