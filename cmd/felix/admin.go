package main

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/http"
	"net/url"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"felix/broker/api"
	"felix/wal/record"
)

// adminTimeout limits each request to the admin listener.
const adminTimeout = 10 * time.Second

// An adminClient is an api.Client that converts connection failures to problems for the user.
type adminClient struct {
	client    api.Client
	transport http.Transport // used by client
	where     string         // the base URL or the socket path, for error messages
	at        string         // the broker's client address if it is known, or else its admin address
	err       error          // why no admin listener was found; every request returns it
}

// adminClient finds the admin listener. It makes a connection for each request, so that none is left.
func (a *app) adminClient(cmd *cobra.Command, how access) *adminClient {
	c := &adminClient{transport: http.Transport{Proxy: http.ProxyFromEnvironment, DisableKeepAlives: true}}
	c.client = api.Client{
		Token:     func(ctx context.Context) (string, error) { return a.tokenFor(ctx, api.AudienceControlPlane) },
		Transport: &c.transport,
		Timeout:   adminTimeout,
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
		c.client.BaseURL = address
	case strings.HasPrefix(address, "/") || strings.HasSuffix(address, ".sock"):
		c.client.BaseURL, c.where, c.transport.Proxy = "http://localhost", address, nil
		c.transport.DialContext = func(ctx context.Context, _, _ string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, "unix", address)
		}
		return nil
	case note.Admin != fromHere(note.Admin) && sameAddress(address, note.Admin): // other machines reach it, too
		c.client.BaseURL = "https://" + fromHere(address)
	case host == "localhost" || net.ParseIP(host).IsLoopback():
		c.client.BaseURL = "http://" + address
	default: // off loopback the listener speaks TLS
		c.client.BaseURL = "https://" + fromHere(address)
	}
	c.client.BaseURL = strings.TrimSuffix(c.client.BaseURL, "/")
	c.where = c.client.BaseURL
	u, err := url.Parse(c.client.BaseURL)
	if err != nil || u.Host == "" || u.Port() == "" {
		return usage(cmd, fmt.Sprintf("admin is %q; give HOST:PORT", address))
	}
	if ca != "" && u.Scheme == "https" {
		c.transport.TLSClientConfig = new(tls.Config)
		c.transport.TLSClientConfig.RootCAs, err = readCA(ca)
	}
	return err
}

// rejectionProblem converts an error response to a problem with the given headline. The advice is
// left empty if it depends on the command.
func rejectionProblem(r *api.Error, what string) *problem {
	if r.Code == api.CodeIncomplete {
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

// do is api.Client.Do, except that failures other than an *api.Error are returned as a *problem.
func (c *adminClient) do(ctx context.Context, method, path string, body, out any) (status int, err error) {
	if c.err != nil {
		return 0, c.err
	}
	status, err = c.client.Do(ctx, method, path, body, out)
	return status, c.explainFailure(ctx, err)
}

// explainFailure converts an error from the api.Client to a *problem. It returns nil and an *api.Error
// unchanged.
func (c *adminClient) explainFailure(ctx context.Context, err error) error {
	var unexpected *api.UnexpectedResponseError
	switch {
	case err == nil, errors.As(err, new(*api.Error)):
		return err
	case errors.Is(err, api.ErrInvalidUTF8):
		return &problem{
			exitUsage, "an argument is not valid UTF-8", "names and descriptions are text",
			"check the encoding of the arguments",
		}
	case errors.Is(err, api.ErrTLSRequired):
		return &problem{
			exitUsage, "the admin listener speaks TLS", c.where + " is open to other machines, too",
			"the same command with `--admin https://" + strings.TrimPrefix(c.client.BaseURL, "http://") + "`",
		}
	case !errors.As(err, &unexpected):
		return c.unreachable(ctx, err)
	case unexpected.Status < http.StatusMultipleChoices:
		return c.notFelix("its answer to " + unexpected.Path + " is not the JSON of a felix broker")
	}
	status := unexpected.Status
	return c.notFelix(fmt.Sprintf("it answered %d %s to %s", status, http.StatusText(status), unexpected.Path))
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
	case errors.As(err, new(*problem)), errors.As(err, new(*fs.PathError)):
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
	var r *api.Error
	if !errors.As(err, &r) {
		return err
	}
	p := rejectionProblem(r, what)
	switch {
	case p.next != "":
	case r.Reason == api.ReasonTenantNotFound, r.Reason == api.ReasonNamespaceNotFound:
		p.next = otherNamespace
	case r.Code == api.CodeLimitExceeded:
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
	if c.err != nil {
		return nil, c.err
	}
	all, err := api.ListAll[T](ctx, &c.client, path, query)
	return all, c.explainFailure(ctx, err)
}

func (a *app) listStreams(ctx context.Context, c *adminClient) ([]api.Stream, error) {
	all, err := listAll[api.Stream](ctx, c, a.streams(), url.Values{})
	return all, explainRefusal(err, "the streams cannot be listed", "stream", "")
}
