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

// adminRequestTimeout limits each request to the admin listener.
const adminRequestTimeout = 10 * time.Second

// These texts identify the errors that isTemporaryOutage recognizes.
const (
	summaryAdminUnreachable = "the admin listener cannot be reached"
	causeNoLocalAdmin       = "neither --admin nor FELIX_ADMIN is set, and no local broker with an admin listener was found"
)

// An adminClient sends requests to a broker's admin listener. It wraps an api.Client and converts
// connection failures to user errors.
type adminClient struct {
	client     api.Client
	transport  http.Transport // used by client
	endpoint   string         // the base URL or the socket path, for error messages
	brokerAddr string         // the broker's client address if it is known, or else its admin address
	resolveErr error          // why no admin listener was found; every request returns it
}

// newAdminClient returns a client for the broker's admin listener. Keep-alives are disabled, so the
// client does not need to be closed. If no listener is found, the error is stored in the client's
// resolveErr field.
func (a *app) newAdminClient(cmd *cobra.Command, mode accessMode) *adminClient {
	c := &adminClient{transport: http.Transport{Proxy: http.ProxyFromEnvironment, DisableKeepAlives: true}}
	c.client = api.Client{
		Token:     func(ctx context.Context) (string, error) { return a.tokenFor(ctx, api.AudienceControlPlane) },
		Transport: &c.transport,
		Timeout:   adminRequestTimeout,

		AllowInsecureHTTP:        a.allowInsecureHTTP,
		RestartTimeoutOnProgress: true,
	}
	c.resolveErr = a.resolveAdminEndpoint(cmd, mode, c)
	return c
}

// resolveAdminEndpoint sets the address and TLS configuration of c. A user without a credential
// connects to a local broker through its Unix socket.
func (a *app) resolveAdminEndpoint(cmd *cobra.Command, mode accessMode, c *adminClient) error {
	ready, _, err := a.findLocalBroker(mode)
	if err != nil {
		return err
	}
	address, ca := cmp.Or(a.adminAddr, ready.Admin), cmp.Or(a.caFile, ready.CAFile)
	c.brokerAddr = cmp.Or(a.adminAddr, ready.Listen)
	if a.adminAddr == "" && !a.hasCredential() {
		address = cmp.Or(ready.AdminSocket, address)
	}
	switch {
	case address == "" && a.contextName != "":
		return &userError{
			exitUsage, "this command needs a broker's admin address",
			"context " + a.contextName + " has no admin address",
			"run the command on a broker's machine, or add `--context " + a.contextName + " --admin HOST:PORT`",
		}
	case address == "":
		return &userError{
			exitUsage, "this command needs a broker's admin address",
			causeNoLocalAdmin,
			"start a broker with `felixd`, or add `--admin HOST:PORT`; felixd prints HOST:PORT at startup",
		}
	case strings.Contains(address, "://"):
		if err := a.checkAdminURL(address); err != nil {
			return err
		}
		c.client.BaseURL = address
	case strings.HasPrefix(address, "/") || strings.HasSuffix(address, ".sock"):
		c.client.BaseURL = "http://localhost"
		c.endpoint = address
		c.transport.Proxy = nil
		c.transport.DialContext = func(ctx context.Context, _, _ string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, "unix", address)
		}
		return nil
	// A broker that listens on all interfaces uses TLS.
	case ready.Admin != dialableAddr(ready.Admin) && sameAddress(address, ready.Admin):
		c.client.BaseURL = "https://" + dialableAddr(address)
	case isLoopbackAddr(address):
		c.client.BaseURL = "http://" + address
	default: // a listener on a non-loopback address uses TLS
		c.client.BaseURL = "https://" + dialableAddr(address)
	}
	c.client.BaseURL = strings.TrimSuffix(c.client.BaseURL, "/")
	c.endpoint = c.client.BaseURL
	u, err := url.Parse(c.client.BaseURL)
	if err != nil || u.Host == "" || u.Port() == "" {
		return usageError(cmd, fmt.Sprintf("invalid --admin %q; use HOST:PORT", address))
	}
	if ca != "" && u.Scheme == "https" {
		c.transport.TLSClientConfig = new(tls.Config)
		c.transport.TLSClientConfig.RootCAs, err = readCA(ca)
	}
	return err
}

// checkAdminURL rejects an admin address that would carry keys to or from another machine
// unencrypted, unless the user has allowed that.
func (a *app) checkAdminURL(address string) error {
	u, err := url.Parse(address)
	if err != nil || a.allowInsecureHTTP || !api.IsInsecureURL(u) {
		return nil
	}
	return &userError{
		exitUsage, "refusing to use plain HTTP for another machine", address + " would send your key unencrypted",
		"use `--admin https://" + u.Host + "`, or add --insecure-http if the network is trusted",
	}
}

// rejectionError converts an error response to a userError with the given summary. The hint is left
// empty if it depends on the command.
func rejectionError(r *api.Error, summary string) *userError {
	if r.Code == api.CodeStarting {
		return startingError(r.Message)
	}
	if r.Code == api.CodeIncomplete {
		// The caller's summary would claim that nothing was changed.
		return &userError{
			exitUnavailable, "the change is incomplete", r.Message,
			"check the current state, then repeat the command to finish the change",
		}
	}
	if r.Code == api.CodeUpgradeRequired {
		return &userError{exitConflict, summary, r.Message, hintShowUpgrade}
	}
	if r.Reason == api.ReasonUnsupported {
		// The status may be 404, but a script must not conclude that an object is missing.
		return &userError{
			exitFailure, "the broker is too old for this command", r.Message,
			"upgrade the broker, or use the felix program of the broker's release",
		}
	}
	p := &userError{exitFailure, summary, r.Message, ""}
	switch r.Status {
	case http.StatusBadRequest:
		p.exitCode = exitUsage
	case http.StatusUnauthorized:
		p.exitCode, p.hint = exitDenied, hintProvideCredential
	case http.StatusForbidden:
		p.exitCode, p.hint = exitDenied, hintCheckPermissions
	case http.StatusNotFound:
		p.exitCode = exitNotFound
	case http.StatusConflict:
		p.exitCode = exitConflict
	case http.StatusServiceUnavailable:
		p.exitCode, p.hint = exitUnavailable, "retry in a moment"
	}
	return p
}

// explainRequestError converts an error from the api.Client to a *userError. If err is nil or an
// *api.Error, it is returned unchanged.
func (c *adminClient) explainRequestError(ctx context.Context, err error) error {
	var unexpected *api.UnexpectedResponseError
	switch {
	case err == nil, errors.As(err, new(*api.Error)):
		return err
	case errors.Is(err, api.ErrInvalidUTF8):
		return &userError{
			exitUsage, "an argument is not valid UTF-8", "names and descriptions must be UTF-8 text",
			"check the encoding of the arguments",
		}
	case errors.Is(err, api.ErrInvalidName):
		return &userError{
			exitUsage, "invalid name", `a name must not be empty, "." or ".."`,
			"check the arguments, --tenant and --namespace",
		}
	case errors.Is(err, api.ErrTLSRequired):
		return &userError{
			exitUsage, "the admin listener requires TLS", c.endpoint + " is reachable from other machines",
			"retry with `--admin https://" + strings.TrimPrefix(c.client.BaseURL, "http://") + "`",
		}
	case !errors.As(err, &unexpected):
		return c.unreachableError(ctx, err)
	case unexpected.Status < http.StatusMultipleChoices:
		return c.notFelixBrokerError("the response to " + unexpected.Path + " is not the expected JSON")
	}
	status := unexpected.Status
	return c.notFelixBrokerError(fmt.Sprintf("it returned %d %s for %s", status, http.StatusText(status), unexpected.Path))
}

// unreachableError describes a request that received no HTTP response.
func (c *adminClient) unreachableError(ctx context.Context, err error) error {
	if ctx.Err() != nil {
		return ctx.Err()
	}
	why := err.Error()
	var operation *net.OpError
	var timeout net.Error
	switch {
	case errors.As(err, new(*userError)), errors.As(err, new(*fs.PathError)):
		return err // the token could not be loaded
	case describeCertificateError(err) != "":
		return &userError{exitUnavailable, "the admin listener is not trusted",
			c.endpoint + ": " + describeCertificateError(err), hintSetCA}
	case errors.As(err, &operation):
		why = rootCause(operation).Error()
	case errors.As(err, &timeout) && timeout.Timeout():
		why = fmt.Sprintf("no response within %v", cmp.Or(c.client.Timeout, adminRequestTimeout))
	}
	return &userError{
		exitUnavailable, summaryAdminUnreachable, c.endpoint + ": " + why,
		"start a broker with `felixd`, or retry with a different --admin",
	}
}

// notFelixBrokerError reports that the server at the admin address is not a felix broker.
func (c *adminClient) notFelixBrokerError(why string) error {
	return &userError{
		exitUnavailable, "the admin listener does not belong to a felix broker", c.endpoint + ": " + why,
		"set --admin to the address that felixd prints at startup",
	}
}

// explainRejection converts an *api.Error about the named stream or cache to a *userError. kind is
// "stream" or "cache". Other errors, and nil, are returned unchanged.
func explainRejection(err error, summary, kind, name string) error {
	r, ok := errors.AsType[*api.Error](err)
	if !ok {
		return err
	}
	p := rejectionError(r, summary)
	switch {
	case p.hint != "":
	case r.Reason == api.ReasonTenantNotFound, r.Reason == api.ReasonNamespaceNotFound:
		p.hint = hintCheckNamespace
	case r.Code == api.CodeLimitExceeded:
		p.exitCode, p.hint = exitFailure, hintRemoveStream
	case p.exitCode == exitConflict, p.exitCode == exitUsage && record.CheckName(kind, name) == nil:
		p.hint = "`felix " + kind + " show " + name + "`"
	default:
		p.hint = "`felix " + kind + " ls`"
	}
	return p
}
