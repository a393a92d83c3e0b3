package main

import (
	"cmp"
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"regexp"
	"strings"
	"unicode"

	"github.com/spf13/cobra"

	"felix/client"
	"felix/netio/wire"
	"felix/wal/record"
)

// Exit codes.
const (
	exitOK          = 0
	exitFailure     = 1
	exitUsage       = 2
	exitNotFound    = 3
	exitDenied      = 4
	exitUnavailable = 5
	exitConflict    = 6
)

// Hints that several errors share.
const (
	hintCheckNamespace    = "check --tenant and --namespace; creating a stream also creates its tenant and namespace"
	hintReportBug         = "retry; if the error persists, report it with this output and the output of `felix version`"
	hintSetCA             = "retry with `--ca FILE`, where FILE is the broker's CA, by default tls/cert.pem in its data directory"
	hintSpecifyDataDir    = "specify a broker's data directory, which felixd prints at startup"
	hintProvideCredential = "retry with `--key-file FILE`, where FILE holds an API key for this tenant, or run felix login first"
	hintCheckPermissions  = "check your permissions with `felix whoami`"
	hintRemoveStream      = "find an unused stream NAME with `felix stream ls`, and remove it with `felix stream rm NAME`"
)

// A userError is an error that is shown to the user as three lines, and that determines the exit
// code.
type userError struct {
	exitCode int
	summary  string // the operation that failed
	cause    string // the reason, including the offending values
	hint     string // the next step; text in backquotes is a command to run or flags to add
}

func (p *userError) Error() string { return p.summary + ": " + p.cause }

func (p *userError) print(w io.Writer) {
	fmt.Fprintf(w, "felix: %s\n  why:  %s\n  next: %s\n",
		replaceControlChars(p.summary), replaceControlChars(p.cause), replaceControlChars(p.hint))
}

// replaceControlChars replaces control characters with spaces, so that untrusted text cannot add
// lines or terminal escape sequences to the output.
func replaceControlChars(text string) string {
	return strings.Map(func(r rune) rune {
		if unicode.IsControl(r) {
			return ' '
		}
		return r
	}, text)
}

// flagError converts a flag parsing error to a usage error. For an invalid value, it keeps the
// value and the flag name and drops the parser's details.
func flagError(cmd *cobra.Command, err error) error {
	if cmd.HasSubCommands() {
		// The flag may be unknown only because the subcommand is.
		if argsErr := cmd.ValidateArgs(cmd.Flags().Args()); argsErr != nil {
			return argsErr
		}
	}
	text := err.Error()
	if argument, rest, ok := strings.Cut(text, " for "); ok && strings.HasPrefix(argument, "invalid argument ") {
		name, _, _ := strings.Cut(rest, " flag:")
		text = fmt.Sprintf("%s is not a valid value for %s",
			strings.TrimPrefix(argument, "invalid argument "), strings.Trim(name, `"`))
	}
	return usageError(cmd, text)
}

// usageError returns an error for an invalid command line, with a hint to read the command's help.
func usageError(cmd *cobra.Command, why string) *userError {
	return &userError{exitUsage, "invalid command line", why, "`" + cmd.CommandPath() + " --help`"}
}

// explainError converts any error to a userError.
func explainError(ctx context.Context, err error, cmd *cobra.Command) *userError {
	if p, ok := errors.AsType[*userError](err); ok {
		return p
	}
	if ctx.Err() != nil {
		return &userError{
			exitFailure, "interrupted", "a signal stopped the command before it finished",
			"run the command again to start over",
		}
	}
	if p := cmp.Or(explainAdminError(err, cmd), explainClientError(err)); p != nil {
		return p
	}
	if pathErr, ok := errors.AsType[*fs.PathError](err); ok {
		return &userError{
			exitFailure, "cannot access a file", fmt.Sprintf("%s: %v", pathErr.Path, pathErr.Err),
			"check the file's path and permissions",
		}
	}
	return &userError{exitFailure, cmd.CommandPath() + " failed", rootCause(err).Error(), "`" + cmd.CommandPath() + " --help`"}
}

// explainClientError converts an error from package client to a userError. It returns nil for other
// errors.
func explainClientError(err error) *userError {
	if cursor, ok := errors.AsType[*client.CursorError](err); ok {
		summary := fmt.Sprintf("%s cannot be read from offset %d", quoteStreamName(cursor.Stream), cursor.Requested)
		p := &userError{exitFailure, summary, "", ""}
		if cursor.InFuture {
			p.cause = fmt.Sprintf("the next offset of shard %d is %d", cursor.Shard, cursor.Available)
			p.hint = fmt.Sprintf("`felix sub %s --from latest`", cursor.Stream)
		} else {
			p.cause = fmt.Sprintf("the oldest retained offset of shard %d is %d", cursor.Shard, cursor.Available)
			if cursor.LostLog() {
				p.cause = fmt.Sprintf("the broker has lost the log of shard %d, which continues at offset %d",
					cursor.Shard, cursor.Available)
			}
			p.hint = fmt.Sprintf("`felix sub %s --from earliest`", cursor.Stream)
		}
		return p
	}
	if errors.Is(err, client.ErrStreamDeleted) {
		summary := "the subscription ended"
		if e, ok := errors.AsType[*client.Error](err); ok && strings.HasPrefix(e.Op, "group") {
			summary = "the consumer ended"
		}
		return &userError{exitNotFound, summary, "the stream was deleted", "`felix stream ls`"}
	}
	if errors.Is(err, client.ErrGroupDeleted) {
		return &userError{
			exitNotFound, "the consumer ended", "its group was deleted",
			"recreate it with `felix group create`, or rerun the command to start at the oldest record",
		}
	}
	if handlerErr, ok := errors.AsType[*client.HandlerError](err); ok {
		return &userError{
			exitFailure, "no reply from " + quoteStreamName(handlerErr.Stream), handlerErr.Message,
			"check the request data; this error comes from the program that serves the stream",
		}
	}
	clientErr, ok := errors.AsType[*client.Error](err)
	if !ok {
		return nil
	}
	p := &userError{exitFailure, clientErrorSummary(clientErr), clientErrorCause(clientErr), ""}
	switch {
	case errors.Is(err, client.ErrNoServer):
		p.exitCode = exitUnavailable
		p.hint = "run felix serve " + clientErr.Stream + " -- COMMAND in another terminal"
	case clientErr.Op == "request" && errors.Is(err, client.ErrOutcomeUnknown):
		p.exitCode = exitUnavailable
		p.hint = "retry if it is safe to handle the request twice"
	case errors.Is(err, client.ErrNotFound):
		p.exitCode = exitNotFound
		p.hint = fmt.Sprintf("`felix %s ls`, or `felix %[1]s create %s`", resourceKind(clientErr), clientErr.Stream)
		// Unlike the REST API, FLX1 has no reason code for a missing tenant or namespace.
		if strings.Contains(clientErr.Message, "namespace not found") ||
			strings.Contains(clientErr.Message, "tenant not found") {
			p.hint = hintCheckNamespace
		}
	case errors.Is(err, client.ErrUnauthenticated):
		p.exitCode, p.summary, p.hint = exitDenied, "authentication failed", hintProvideCredential
	case errors.Is(err, client.ErrForbidden):
		p.exitCode, p.hint = exitDenied, hintCheckPermissions
	case describeCertificateError(err) != "":
		p.exitCode = exitUnavailable
		p.hint = hintSetCA
	case clientErr.Reason == wire.ReasonUpgradeRequired:
		p.exitCode = exitConflict
		p.hint = hintShowUpgrade
	case clientErr.Reason == wire.ReasonTenantQuota:
		p.hint = "`felix tenant show`"
	case clientErr.Code == wire.CodeLimitExceeded:
		p.hint = "`felix tenant show` to see the quota, or `felix stream ls` to find a stream to remove"
	case errors.Is(err, client.ErrOverloaded):
		p.exitCode = exitUnavailable
		p.hint = "retry in a moment"
	case errors.Is(err, client.ErrInvalid), errors.Is(err, client.ErrUnsupported):
		p.exitCode = exitUsage
		p.hint = fmt.Sprintf("`felix %s show %s`", resourceKind(clientErr), clientErr.Stream)
		if record.CheckName(resourceKind(clientErr), clientErr.Stream) != nil {
			p.hint = "`felix " + resourceKind(clientErr) + " ls`"
		}
	case errors.Is(err, client.ErrOutcomeUnknown) && resourceKind(clientErr) == "cache":
		p.exitCode = exitUnavailable
		p.hint = "check whether the change was applied with `felix cache keys ls " + clientErr.Stream +
			"` or a get of the key"
	case errors.Is(err, client.ErrOutcomeUnknown):
		p.exitCode = exitUnavailable
		p.hint = "check whether the record was stored with `felix sub " + clientErr.Stream + " --from earliest`"
	case errors.Is(err, client.ErrStorage) && strings.Contains(err.Error(), "tiered records"):
		p.hint = "`felix bucket status`"
	case errors.Is(err, client.ErrStorage):
		p.hint = "check the broker's log and /ready; after stopping the broker, " +
			"run `felix wal verify DATA`, where DATA is its data directory"
	case errors.Is(err, client.ErrUnavailable), errors.Is(err, context.DeadlineExceeded):
		p.exitCode = exitUnavailable
		p.hint = "start a broker with `felixd`, or retry with a different --server"
	default:
		p.hint = "retry, and check the broker's log for details"
	}
	return p
}

// resourceKind returns "cache" or "stream", depending on the kind of resource that e.Stream names.
func resourceKind(e *client.Error) string {
	if op, _, _ := strings.Cut(e.Op, " "); op == "cache" || op == "counter" {
		return "cache"
	}
	return "stream"
}

// clientErrorSummary returns the summary line for a failed client operation.
func clientErrorSummary(e *client.Error) string {
	switch e.Op {
	case "request":
		return "no reply from " + quoteStreamName(e.Stream)
	case "publish":
		return "nothing was published to " + quoteStreamName(e.Stream)
	case "subscribe":
		return "the subscription to " + quoteStreamName(e.Stream) + " failed"
	case "dial", "connect":
		if errors.Is(e, client.ErrForbidden) {
			return "the broker denied access"
		}
		return "the broker cannot be reached"
	}
	if resourceKind(e) == "cache" {
		return fmt.Sprintf("%s failed in cache %q", e.Op, e.Stream)
	}
	if e.Stream != "" {
		return fmt.Sprintf("%s of %s failed", e.Op, quoteStreamName(e.Stream))
	}
	return e.Op + " failed"
}

// clientErrorCause returns the broker's error message, or the network error if the broker did not
// respond.
func clientErrorCause(e *client.Error) string {
	if why := describeCertificateError(e); why != "" {
		return why
	}
	text := strings.TrimPrefix(e.Message, e.Code.String()+": ")
	if e.Err != nil {
		if text != "" {
			text += ": "
		}
		text += rootCause(e.Err).Error()
	}
	if e.Code != 0 {
		text = strings.TrimSuffix(fmt.Sprintf("%s (%s)", text, e.Code), " ()")
	}
	if text == "" {
		return "no reason was given"
	}
	return text
}

// rootCause returns the innermost error in err's chain. The wrapping errors only describe the call
// path, which does not help users.
func rootCause(err error) error {
	for {
		next := errors.Unwrap(err)
		if next == nil {
			return err
		}
		err = next
	}
}

// describeCertificateError explains why the broker's certificate was rejected. It returns "" if err
// is not a certificate error.
func describeCertificateError(err error) string {
	var host x509.HostnameError
	var invalid x509.CertificateInvalidError
	switch {
	case errors.As(err, new(x509.UnknownAuthorityError)):
		return "the broker's certificate is not signed by a trusted CA"
	case errors.As(err, &host):
		return fmt.Sprintf("the broker's certificate is not valid for %s", host.Host)
	case errors.As(err, &invalid) && invalid.Reason == x509.Expired:
		return "the broker's certificate has expired, or the clock of this machine is wrong"
	case errors.As(err, &invalid):
		return "the broker's certificate is not valid for a server"
	}
	return ""
}

func quoteStreamName(name string) string {
	if name == "" {
		return "the stream"
	}
	return fmt.Sprintf("stream %q", name)
}

// shellQuote quotes path, if necessary, so that a shell treats it as a single word.
func shellQuote(path string) string {
	if !strings.ContainsAny(path, " \t'\"`$&|;<>()*?#~[]{}!\\") {
		return path
	}
	return "'" + strings.ReplaceAll(path, "'", `'\''`) + "'"
}

// adminCommandPattern matches suggested commands that need the admin listener.
var adminCommandPattern = regexp.MustCompile("`felix (stream |group |whoami|tenant |cache (?:ls|show|create))")

// addGlobalFlagsToHint adds the global flags of the current command line, except --token and
// --output, to every felix command suggested in text. The suggested commands then address the same
// broker, tenant and namespace.
func (a *app) addGlobalFlagsToHint(cmd *cobra.Command, text string) string {
	if strings.HasSuffix(text, " --help`") {
		return text
	}
	flags := ""
	for _, g := range a.globalFlags() {
		if g.name != "token" && g.name != "output" && cmd.Flags().Changed(g.name) {
			flags += " --" + g.name + " " + shellQuote(*g.value)
		}
	}
	if a.allowInsecureHTTP && cmd.Flags().Changed("admin") {
		flags += " --insecure-http"
	}
	if a.serverAddrList != "" && a.adminAddr == "" && adminCommandPattern.MatchString(text) {
		if ready, _, _ := a.findLocalBroker(readAccess); ready.Admin == "" {
			text = adminCommandPattern.ReplaceAllString(text, "`felix --admin HOST:PORT $1") +
				"; HOST:PORT is the broker's admin address"
		}
	}
	return strings.ReplaceAll(text, "`felix ", "`felix"+flags+" ")
}
