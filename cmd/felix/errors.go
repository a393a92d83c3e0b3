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
	otherNamespace = "check --tenant and --namespace; creating a stream also creates its tenant and namespace"
	again          = "retry; if the error persists, report it with this output and the output of `felix version`"
	giveCA         = "retry with `--ca FILE`, where FILE is the certificate that the broker exports (tls_cert_export)"
	giveData       = "specify a broker's data directory, which felixd prints at startup"
	giveKey        = "retry with `--key-file FILE`, where FILE holds an API key for this tenant, or run felix login first"
	seeRights      = "check your permissions with `felix whoami`"
	removeOne      = "find an unused stream NAME with `felix stream ls`, and remove it with `felix stream rm NAME`"
)

// A userError is an error that is shown to the user as three lines, and that determines the exit
// code.
type problem struct {
	code int
	what string // the operation that failed
	why  string // the reason, including the offending values
	next string // the next step; text in backquotes is a command to run or flags to add
}

func (p *problem) Error() string { return p.what + ": " + p.why }

func (p *problem) print(w io.Writer) {
	fmt.Fprintf(w, "felix: %s\n  why:  %s\n  next: %s\n", oneLine(p.what), oneLine(p.why), oneLine(p.next))
}

// oneLine replaces control characters with spaces, so that untrusted text cannot add lines or
// terminal escape sequences to the output.
func oneLine(text string) string {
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
	text := err.Error()
	if argument, rest, ok := strings.Cut(text, " for "); ok && strings.HasPrefix(argument, "invalid argument ") {
		name, _, _ := strings.Cut(rest, " flag:")
		text = fmt.Sprintf("%s is not a valid value for %s",
			strings.TrimPrefix(argument, "invalid argument "), strings.Trim(name, `"`))
	}
	return usage(cmd, text)
}

// usageError returns an error for an invalid command line, with a hint to read the command's help.
func usage(cmd *cobra.Command, why string) *problem {
	return &problem{exitUsage, "invalid command line", why, "`" + cmd.CommandPath() + " --help`"}
}

// explain converts any error to a userError.
func explain(ctx context.Context, err error, cmd *cobra.Command) *problem {
	var p *problem
	if errors.As(err, &p) {
		return p
	}
	if ctx.Err() != nil {
		return &problem{
			exitFailure, "interrupted", "a signal stopped the command before it finished",
			"run the command again to start over",
		}
	}
	if p := cmp.Or(explainVerb(err, cmd), explainClient(err)); p != nil {
		return p
	}
	var pathErr *fs.PathError
	if errors.As(err, &pathErr) {
		return &problem{
			exitFailure, "cannot access a file", fmt.Sprintf("%s: %v", pathErr.Path, pathErr.Err),
			"check the file's path and permissions",
		}
	}
	return &problem{exitFailure, cmd.CommandPath() + " failed", deepest(err).Error(), "`" + cmd.CommandPath() + " --help`"}
}

// explainClient converts an error from package client to a userError. It returns nil for other
// errors.
func explainClient(err error) *problem {
	var cursor *client.CursorError
	if errors.As(err, &cursor) {
		summary := fmt.Sprintf("%s cannot be read from offset %d", quoteStream(cursor.Stream), cursor.Requested)
		p := &problem{exitFailure, summary, "", ""}
		if cursor.InFuture {
			p.why = fmt.Sprintf("the next offset of shard %d is %d", cursor.Shard, cursor.Available)
			p.next = fmt.Sprintf("`felix sub %s --from latest`", cursor.Stream)
		} else {
			p.why = fmt.Sprintf("the oldest retained offset of shard %d is %d", cursor.Shard, cursor.Available)
			if cursor.LostLog() {
				p.why = fmt.Sprintf("the broker has lost the log of shard %d, which continues at offset %d",
					cursor.Shard, cursor.Available)
			}
			p.next = fmt.Sprintf("`felix sub %s --from earliest`", cursor.Stream)
		}
		return p
	}
	if errors.Is(err, client.ErrStreamDeleted) {
		return &problem{exitNotFound, "the subscription ended", "the stream was deleted", "`felix stream ls`"}
	}
	if errors.Is(err, client.ErrGroupDeleted) {
		return &problem{
			exitNotFound, "the consumer ended", "its group was deleted",
			"recreate it with `felix group create`, or rerun the command to start at the oldest record",
		}
	}
	var unanswered *client.HandlerError
	if errors.As(err, &unanswered) {
		return &problem{
			exitFailure, "no reply from " + quoteStream(unanswered.Stream), unanswered.Message,
			"check the request data; this error comes from the program that serves the stream",
		}
	}
	var refused *client.Error
	if !errors.As(err, &refused) {
		return nil
	}
	p := &problem{exitFailure, failedTo(refused), reason(refused), ""}
	switch {
	case errors.Is(err, client.ErrNoServer):
		p.code = exitUnavailable
		p.next = "run felix serve " + refused.Stream + " -- COMMAND in another terminal"
	case refused.Op == "request" && errors.Is(err, client.ErrOutcomeUnknown):
		p.code = exitUnavailable
		p.next = "retry if it is safe to handle the request twice"
	case errors.Is(err, client.ErrNotFound):
		p.code = exitNotFound
		p.next = fmt.Sprintf("`felix %s ls`, or `felix %[1]s create %s`", noun(refused), refused.Stream)
	case errors.Is(err, client.ErrUnauthenticated):
		p.code, p.what, p.next = exitDenied, "authentication failed", giveKey
	case errors.Is(err, client.ErrForbidden):
		p.code, p.next = exitDenied, seeRights
	case distrust(err) != "":
		p.code = exitUnavailable
		p.next = giveCA
	case refused.Reason == wire.ReasonTenantQuota:
		p.next = "`felix tenant describe`"
	case refused.Code == wire.CodeLimitExceeded:
		p.next = "`felix tenant describe` to see the quota, or `felix stream ls` to find a stream to remove"
	case errors.Is(err, client.ErrOverloaded):
		p.code = exitUnavailable
		p.next = "retry in a moment"
	case errors.Is(err, client.ErrInvalid), errors.Is(err, client.ErrUnsupported):
		p.code = exitUsage
		p.next = fmt.Sprintf("`felix %s info %s`", noun(refused), refused.Stream)
		if record.CheckName(noun(refused), refused.Stream) != nil {
			p.next = "`felix " + noun(refused) + " ls`"
		}
	case errors.Is(err, client.ErrOutcomeUnknown) && noun(refused) == "cache":
		p.code = exitUnavailable
		p.next = "check whether the change was applied with `felix cache keys " + refused.Stream + "` or a get of the key"
	case errors.Is(err, client.ErrOutcomeUnknown):
		p.code = exitUnavailable
		p.next = "check whether the record was stored with `felix sub " + refused.Stream + " --from earliest`"
	case errors.Is(err, client.ErrStorage):
		p.next = "check the broker's log and /ready; after stopping the broker, " +
			"run `felix wal verify DATA`, where DATA is its data directory"
	case errors.Is(err, client.ErrUnavailable), errors.Is(err, context.DeadlineExceeded):
		p.code = exitUnavailable
		p.next = "start a broker with `felixd`, or retry with a different --server"
	default:
		p.next = "retry, and check the broker's log for details"
	}
	return p
}

// resourceKind returns "cache" or "stream", depending on the kind of resource that e.Stream names.
func noun(e *client.Error) string {
	if op, _, _ := strings.Cut(e.Op, " "); op == "cache" || op == "counter" {
		return "cache"
	}
	return "stream"
}

// failureSummary returns the summary line for a failed client operation.
func failedTo(e *client.Error) string {
	switch e.Op {
	case "request":
		return "no reply from " + quoteStream(e.Stream)
	case "publish":
		return "nothing was published to " + quoteStream(e.Stream)
	case "subscribe":
		return "the subscription to " + quoteStream(e.Stream) + " failed"
	case "dial", "connect":
		return "the broker cannot be reached"
	}
	if noun(e) == "cache" {
		return fmt.Sprintf("%s failed in cache %q", e.Op, e.Stream)
	}
	if e.Stream != "" {
		return fmt.Sprintf("%s of %s failed", e.Op, quoteStream(e.Stream))
	}
	return e.Op + " failed"
}

// failureCause returns the broker's error message, or the network error if the broker did not
// respond.
func reason(e *client.Error) string {
	if why := distrust(e); why != "" {
		return why
	}
	text := strings.TrimPrefix(e.Message, e.Code.String()+": ")
	if e.Err != nil {
		if text != "" {
			text += ": "
		}
		text += deepest(e.Err).Error()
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
func deepest(err error) error {
	for {
		next := errors.Unwrap(err)
		if next == nil {
			return err
		}
		err = next
	}
}

// certificateFailure explains why the broker's certificate was rejected. It returns "" if err is
// not a certificate error.
func distrust(err error) string {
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

func quoteStream(name string) string {
	if name == "" {
		return "the stream"
	}
	return fmt.Sprintf("stream %q", name)
}

// shellQuote quotes path, if necessary, so that a shell treats it as a single word.
func quoted(path string) string {
	if !strings.ContainsAny(path, " \t'\"`$&|;<>()*?#~[]{}!\\") {
		return path
	}
	return "'" + strings.ReplaceAll(path, "'", `'\''`) + "'"
}

// adminCommandPattern matches suggested commands that need the admin listener.
var asksAdmin = regexp.MustCompile("`felix (stream |group |whoami|tenant |cache (?:ls|info|create))")

// addGlobalFlags adds the global flags of the current command line, except --token and --output, to
// every felix command suggested in text. The suggested commands then address the same broker,
// tenant and namespace.
func (a *app) aimed(cmd *cobra.Command, text string) string {
	if strings.HasSuffix(text, " --help`") {
		return text
	}
	flags := ""
	for _, g := range a.globals() {
		if g.name != "token" && g.name != "output" && cmd.Flags().Changed(g.name) {
			flags += " --" + g.name + " " + quoted(*g.field)
		}
	}
	if a.server != "" && a.admin == "" && asksAdmin.MatchString(text) {
		if note, _, _ := a.development(reads); note.Admin == "" {
			text = asksAdmin.ReplaceAllString(text, "`felix --admin HOST:PORT $1") +
				"; HOST:PORT is the broker's admin address"
		}
	}
	return strings.ReplaceAll(text, "`felix ", "`felix"+flags+" ")
}
