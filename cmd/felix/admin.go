package main

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"net/http"
	"net/url"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"felix/broker/inner/admin"
	"felix/broker/inner/auth"
	"felix/wal/record"
)

// Bounds of a request to the admin listener.
const (
	adminTimeout = 10 * time.Second
	maxAnswer    = 256 << 20 // a trace, or the status of 10,000 streams, is far below
)

// stream is a stream as the admin listener tells it; the order of the fields is that of --output json.
type stream struct {
	Stream            string           `json:"stream"`
	Kind              string           `json:"kind"`
	Shards            uint32           `json:"shards"`
	ReplicationFactor uint32           `json:"replication_factor"`
	Retention         *admin.Retention `json:"retention,omitempty"`
	Consistency       string           `json:"consistency"`
	Delivery          string           `json:"delivery"`
	Durable           bool             `json:"durable"`
	Region            string           `json:"region,omitempty"`
	Routing           string           `json:"routing,omitempty"`
	OnSlow            string           `json:"on_slow"`
	FsyncMode         string           `json:"fsync_mode,omitempty"`
	MaxBehindSeconds  uint32           `json:"max_behind_seconds,omitempty"`
	Holds             *holding         `json:"holds,omitempty"`
	ShardHolds        []holding        `json:"shard_holds,omitempty"`
}

type holding struct {
	Records     uint64 `json:"records"`
	Bytes       int64  `json:"bytes"`
	FirstOffset uint64 `json:"first_offset"`
	NextOffset  uint64 `json:"next_offset"`
	FirstTime   string `json:"first_time,omitempty"`
	LastTime    string `json:"last_time,omitempty"`
}

// adminClient speaks to the admin listener of a broker.
type adminClient struct {
	base  string // of URLs
	where string // base, or the path of the socket
	at    string // the broker, for answers: where clients find it when that is known, and else the admin listener
	err   error  // why it is not known whom to ask; do returns it
	token func(ctx context.Context, audience string) (string, error)

	transport http.Transport
}

// adminClient finds the admin listener. It makes a connection for each request, so that none is left.
func (a *app) adminClient(cmd *cobra.Command, how access) *adminClient {
	c := &adminClient{
		token:     a.tokenFor,
		transport: http.Transport{Proxy: http.ProxyFromEnvironment, DisableKeepAlives: true},
	}
	c.err = a.findAdmin(cmd, how, c)
	return c
}

// findAdmin tells c whom to ask. A user without a credential reaches their own broker by its socket.
func (a *app) findAdmin(cmd *cobra.Command, how access, c *adminClient) error {
	note, _, err := a.development(how)
	if err != nil {
		return err
	}
	address, ca := cmp.Or(a.admin, note.Admin), cmp.Or(a.ca, note.CAFile)
	if c.at = cmp.Or(a.admin, note.Listen); a.admin == "" && !a.hasCredential() {
		address = cmp.Or(note.AdminSocket, address)
	}
	switch host, _, _ := net.SplitHostPort(address); {
	case address == "":
		return &problem{
			exitUsage, "this command needs the admin listener of a broker",
			"--admin is not given, FELIX_ADMIN is not set, and no development broker of this user tells of one",
			"`felixd` if no broker runs; else add `--admin HOST:PORT`; felixd prints HOST:PORT when it starts",
		}
	case strings.Contains(address, "://"):
		c.base = address
	case strings.HasPrefix(address, "/") || strings.HasSuffix(address, ".sock"):
		c.base, c.where, c.transport.Proxy = "http://localhost", address, nil
		c.transport.DialContext = func(ctx context.Context, _, _ string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, "unix", address)
		}
		return nil
	case note.Admin != fromHere(note.Admin) && sameAddress(address, note.Admin): // other machines reach it, too
		c.base = "https://" + fromHere(address)
	case host == "localhost" || net.ParseIP(host).IsLoopback():
		c.base = "http://" + address
	default: // off loopback the listener speaks TLS
		c.base = "https://" + fromHere(address)
	}
	c.base = strings.TrimSuffix(c.base, "/")
	c.where = c.base
	u, err := url.Parse(c.base)
	if err != nil || u.Host == "" || u.Port() == "" {
		return usage(cmd, fmt.Sprintf("admin is %q; give HOST:PORT", address))
	}
	if ca != "" && u.Scheme == "https" {
		c.transport.TLSClientConfig = new(tls.Config)
		c.transport.TLSClientConfig.RootCAs, err = readCA(ca)
	}
	return err
}

// RoundTrip sends a request with the user's token. It follows no redirect, so the token goes nowhere else.
func (c *adminClient) RoundTrip(r *http.Request) (*http.Response, error) {
	token, err := c.token(r.Context(), auth.AudienceControlPlane)
	if err != nil {
		return nil, err
	}
	if r = r.Clone(r.Context()); token != "" {
		r.Header.Set("Authorization", "Bearer "+token)
	}
	return c.transport.RoundTrip(r)
}

// refusal is an error that the admin listener answered.
type refusal struct {
	Status  int    `json:"-"`
	Code    string `json:"code"`
	Message string `json:"message"`
}

func (r *refusal) Error() string { return r.Message }

// problem returns what the status says by itself. next is empty where that depends on the command.
func (r *refusal) problem(what string) *problem {
	if r.Code == admin.CodeIncomplete {
		// The caller's headline would claim that nothing was changed.
		return &problem{
			exitUnavailable, "the change is incomplete", r.Message,
			"check the current state, then repeat the command to finish the change",
		}
	}
	p := &problem{exitFailure, what, r.Message, ""}
	switch r.Status {
	case http.StatusBadRequest:
		p.code = exitUsage
	case http.StatusUnauthorized:
		p.code, p.next = exitDenied, giveKey
	case http.StatusForbidden:
		p.code, p.next = exitDenied, seeRights
	case http.StatusNotFound:
		p.code = exitNotFound
	case http.StatusConflict:
		p.code = exitConflict
	case http.StatusServiceUnavailable:
		p.code, p.next = exitUnavailable, "the same command in a moment"
	}
	return p
}

// do sends one request and reads the answer into out, unless that is nil; into a *[]byte as it is.
// The error is a *refusal or a *problem.
func (c *adminClient) do(ctx context.Context, method, path string, body, out any) (status int, err error) {
	if c.err != nil {
		return 0, c.err
	}
	var content io.Reader
	if body != nil {
		encoded, err := json.Marshal(body)
		if err != nil {
			return 0, err
		}
		if replacedInvalidText(encoded) {
			return 0, &problem{
				exitUsage, "an argument is not valid UTF-8", "names and descriptions are text",
				"check the encoding of the arguments",
			}
		}
		content = bytes.NewReader(encoded)
	}
	soon, cancel := context.WithTimeout(ctx, adminTimeout)
	defer cancel()
	request, err := http.NewRequestWithContext(soon, method, c.base+path, content)
	if err != nil {
		return 0, err
	}
	if body != nil {
		request.Header.Set("Content-Type", "application/json")
	}
	response, err := c.RoundTrip(request)
	if err != nil {
		return 0, c.unreachable(ctx, err)
	}
	defer response.Body.Close()
	answer, err := io.ReadAll(io.LimitReader(response.Body, maxAnswer))
	if err != nil {
		return 0, c.unreachable(ctx, err)
	}
	if response.StatusCode >= 300 {
		r := &refusal{Status: response.StatusCode}
		if bytes.Contains(answer, []byte("HTTP request to an HTTPS server")) && !json.Valid(answer) {
			return 0, &problem{
				exitUsage, "the admin listener speaks TLS", c.where + " is open to other machines, too",
				"the same command with `--admin https://" + request.URL.Host + "`",
			}
		}
		if json.Unmarshal(answer, r) != nil || r.Message == "" {
			return 0, c.notFelix(fmt.Sprintf("it answered %s to %s", response.Status, request.URL.Path))
		}
		return r.Status, r
	}
	if raw, ok := out.(*[]byte); ok {
		*raw = answer
	} else if out != nil {
		if err := json.Unmarshal(answer, out); err != nil {
			return 0, c.notFelix("its answer to " + path + " is not the JSON of a felix broker")
		}
	}
	return response.StatusCode, nil
}

// replacedInvalidText reports whether json.Marshal replaced invalid UTF-8 in its output. It writes
// the escape \ufffd only for an invalid byte; a real U+FFFD is written unescaped.
func replacedInvalidText(encoded []byte) bool {
	withoutBackslashes := bytes.ReplaceAll(encoded, []byte(`\\`), nil)
	return bytes.Contains(withoutBackslashes, []byte(`\ufffd`))
}

// unreachable says that there was no answer.
func (c *adminClient) unreachable(ctx context.Context, err error) error {
	if ctx.Err() != nil {
		return ctx.Err()
	}
	why := err.Error()
	var operation *net.OpError
	var timeout net.Error
	switch {
	case errors.As(err, new(*problem)), errors.As(err, new(*refusal)), errors.As(err, new(*fs.PathError)):
		return err // there was no token to send
	case distrust(err) != "":
		return &problem{exitUnavailable, "the admin listener cannot be trusted", c.where + ": " + distrust(err), giveCA}
	case errors.As(err, &operation):
		why = deepest(operation).Error()
	case errors.As(err, &timeout) && timeout.Timeout():
		why = fmt.Sprintf("no answer within %v", adminTimeout)
	}
	return &problem{
		exitUnavailable, "the admin listener cannot be reached", c.where + ": " + why,
		"`felixd`, if no broker runs there; otherwise the same command with another --admin",
	}
}

func (c *adminClient) notFelix(why string) error {
	return &problem{
		exitUnavailable, "the admin listener does not belong to a felix broker", c.where + ": " + why,
		"the same command with the --admin of a broker; felixd prints it when it starts",
	}
}

// explainRefusal makes three lines of what the admin listener refused about a stream, or with noun "cache" about a cache.
func explainRefusal(err error, what, noun, name string) error {
	var r *refusal
	if !errors.As(err, &r) {
		return err
	}
	p := r.problem(what)
	switch {
	case p.next != "":
	case p.code == exitNotFound && lacksNamespace(r.Message):
		p.next = otherNamespace
	case r.Code == "limit_exceeded":
		p.code, p.next = exitFailure, removeOne
	case p.code == exitConflict, p.code == exitUsage && record.CheckName(noun, name) == nil:
		p.next = "`felix " + noun + " info " + name + "`"
	default:
		p.next = "`felix " + noun + " ls`"
	}
	return p
}

// namespaces is the path of the namespaces of the tenant in use.
func (a *app) namespaces() string { return a.ofTenant("/namespaces") }

// streams is the path of the streams of the namespace in use, or of one of them.
func (a *app) streams(name ...string) string { return a.named("stream", name...) }

// named is streams for what a noun says: stream or cache.
func (a *app) named(noun string, name ...string) string {
	path := a.namespaces() + "/" + url.PathEscape(a.namespace) + "/" + noun + "s"
	for _, n := range name {
		path += "/" + url.PathEscape(n)
	}
	return path
}

// listAll reads every page of a list.
func listAll[T any](ctx context.Context, c *adminClient, path string, query url.Values) ([]T, error) {
	all := []T{}
	for {
		var page struct {
			Items      []T    `json:"items"`
			NextCursor string `json:"next_cursor"`
		}
		if _, err := c.do(ctx, http.MethodGet, path+"?"+query.Encode(), nil, &page); err != nil {
			return nil, err
		}
		all = append(all, page.Items...)
		if page.NextCursor == "" {
			return all, nil
		}
		query.Set("cursor", page.NextCursor)
	}
}

func (a *app) listStreams(ctx context.Context, c *adminClient) ([]stream, error) {
	all, err := listAll[stream](ctx, c, a.streams(), url.Values{})
	return all, explainRefusal(err, "the streams cannot be listed", "stream", "")
}
