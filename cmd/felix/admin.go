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

// An adminClient wraps an api.Client and converts connection failures to user errors.
type adminClient struct {
	client    api.Client
	transport http.Transport // used by client
	where     string         // the base URL or the socket path, for error messages
	at        string         // the broker's client address if it is known, or else its admin address
	err       error          // why no admin listener was found; every request returns it
}

// adminClient returns a client for the broker's admin listener. Keep-alives are disabled, so the
// client does not need to be closed. If no listener is found, the error is stored in the client's
// err field.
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

// resolveAdmin sets the address and TLS configuration of c. A user without a credential connects to
// a local broker through its Unix socket.
func (a *app) findAdmin(cmd *cobra.Command, how access, c *adminClient) error {
	note, _, err := a.development(how)
	if err != nil {
		return err
	}
	address, ca := cmp.Or(a.admin, note.Admin), cmp.Or(a.ca, note.CAFile)
	c.at = cmp.Or(a.admin, note.Listen)
	if a.admin == "" && !a.hasCredential() {
		address = cmp.Or(note.AdminSocket, address)
	}
	switch host, _, _ := net.SplitHostPort(address); {
	case address == "":
		return &problem{
			exitUsage, "this command needs a broker's admin address",
			"neither --admin nor FELIX_ADMIN is set, and no local broker with an admin listener was found",
			"start a broker with `felixd`, or add `--admin HOST:PORT`; felixd prints HOST:PORT at startup",
		}
	case strings.Contains(address, "://"):
		c.client.BaseURL = address
	case strings.HasPrefix(address, "/") || strings.HasSuffix(address, ".sock"):
		c.client.BaseURL = "http://localhost"
		c.where = address
		c.transport.Proxy = nil
		c.transport.DialContext = func(ctx context.Context, _, _ string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, "unix", address)
		}
		return nil
	// listens on all interfaces, so it uses TLS
	case note.Admin != fromHere(note.Admin) && sameAddress(address, note.Admin):
		c.client.BaseURL = "https://" + fromHere(address)
	case host == "localhost" || net.ParseIP(host).IsLoopback():
		c.client.BaseURL = "http://" + address
	default: // a listener on a non-loopback address uses TLS
		c.client.BaseURL = "https://" + fromHere(address)
	}
	c.client.BaseURL = strings.TrimSuffix(c.client.BaseURL, "/")
	c.where = c.client.BaseURL
	u, err := url.Parse(c.client.BaseURL)
	if err != nil || u.Host == "" || u.Port() == "" {
		return usage(cmd, fmt.Sprintf("invalid --admin %q; use HOST:PORT", address))
	}
	if ca != "" && u.Scheme == "https" {
		c.transport.TLSClientConfig = new(tls.Config)
		c.transport.TLSClientConfig.RootCAs, err = readCA(ca)
	}
	return err
}

// rejectionError converts an error response to a userError with the given summary. The hint is left
// empty if it depends on the command.
func rejectionProblem(r *api.Error, what string) *problem {
	if r.Code == api.CodeIncomplete {
		// The caller's summary would claim that nothing was changed.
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
		p.code, p.next = exitUnavailable, "retry in a moment"
	}
	return p
}

// do is like api.Client.Do, but returns failures other than an *api.Error as a *userError.
func (c *adminClient) do(ctx context.Context, method, path string, body, out any) (status int, err error) {
	if c.err != nil {
		return 0, c.err
	}
	status, err = c.client.Do(ctx, method, path, body, out)
	return status, c.explainFailure(ctx, err)
}

// explainFailure converts an error from the api.Client to a *userError. It returns nil and an
// *api.Error unchanged.
func (c *adminClient) explainFailure(ctx context.Context, err error) error {
	var unexpected *api.UnexpectedResponseError
	switch {
	case err == nil, errors.As(err, new(*api.Error)):
		return err
	case errors.Is(err, api.ErrInvalidUTF8):
		return &problem{
			exitUsage, "an argument is not valid UTF-8", "names and descriptions must be UTF-8 text",
			"check the encoding of the arguments",
		}
	case errors.Is(err, api.ErrTLSRequired):
		return &problem{
			exitUsage, "the admin listener requires TLS", c.where + " is reachable from other machines",
			"retry with `--admin https://" + strings.TrimPrefix(c.client.BaseURL, "http://") + "`",
		}
	case !errors.As(err, &unexpected):
		return c.unreachable(ctx, err)
	case unexpected.Status < http.StatusMultipleChoices:
		return c.notFelix("the response to " + unexpected.Path + " is not the expected JSON")
	}
	status := unexpected.Status
	return c.notFelix(fmt.Sprintf("it returned %d %s for %s", status, http.StatusText(status), unexpected.Path))
}

// unreachableError describes a request that received no HTTP response.
func (c *adminClient) unreachable(ctx context.Context, err error) error {
	if ctx.Err() != nil {
		return ctx.Err()
	}
	why := err.Error()
	var operation *net.OpError
	var timeout net.Error
	switch {
	case errors.As(err, new(*problem)), errors.As(err, new(*fs.PathError)):
		return err // the token could not be loaded
	case distrust(err) != "":
		return &problem{exitUnavailable, "the admin listener is not trusted", c.where + ": " + distrust(err), giveCA}
	case errors.As(err, &operation):
		why = deepest(operation).Error()
	case errors.As(err, &timeout) && timeout.Timeout():
		why = fmt.Sprintf("no response within %v", adminTimeout)
	}
	return &problem{
		exitUnavailable, "the admin listener cannot be reached", c.where + ": " + why,
		"start a broker with `felixd`, or retry with a different --admin",
	}
}

// notFelixError reports that the server at the admin address is not a felix broker.
func (c *adminClient) notFelix(why string) error {
	return &problem{
		exitUnavailable, "the admin listener does not belong to a felix broker", c.where + ": " + why,
		"set --admin to the address that felixd prints at startup",
	}
}

// explainRejection converts an *api.Error about the named stream or cache to a *userError. kind is
// "stream" or "cache". Other errors, and nil, are returned unchanged.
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

// namespacesPath returns the REST path of the current tenant's namespaces.
func (a *app) namespaces() string { return a.ofTenant("/namespaces") }

// streamsPath returns the REST path of the current namespace's streams, or of the named stream.
func (a *app) streams(name ...string) string { return a.named("stream", name...) }

// resourcePath is like streamsPath for either kind of resource, "stream" or "cache".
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
	return all, explainRefusal(err, "cannot list streams", "stream", "")
}
