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

// Advice for several problems.
const (
	otherNamespace = "the same command with the --tenant and --namespace of a stream; creating a stream makes them, too"
	again          = "the same command again; report it with this output and that of `felix version`"
	giveCA         = "the same command with `--ca FILE`, FILE being the certificate that the broker exports (tls_cert_export)"
	giveData       = "the same command with the data directory of a broker; felixd prints it when it starts"
	giveKey        = "the same command with `--key-file FILE`, FILE being an API key of this tenant, or after felix login"
	seeRights      = "`felix whoami`, which shows what you may do"
	removeOne      = "`felix stream ls`, and `felix stream rm NAME`, NAME being one that is not needed"
)

// problem is an error for a person: three lines and an exit code.
type problem struct {
	code int
	what string // what happened
	why  string // why, with values
	next string // what to do next; what stands in backquotes can be pasted: a command, or flags to add to this one
}

func (p *problem) Error() string { return p.what + ": " + p.why }

func (p *problem) print(w io.Writer) {
	fmt.Fprintf(w, "felix: %s\n  why:  %s\n  next: %s\n", oneLine(p.what), oneLine(p.why), oneLine(p.next))
}

// oneLine keeps a text from the other side to its line.
func oneLine(text string) string {
	return strings.Map(func(r rune) rune {
		if unicode.IsControl(r) {
			return ' '
		}
		return r
	}, text)
}

// flagError is usage for what the flag package found. Of a value that is none it keeps the value and not how that was found out.
func flagError(cmd *cobra.Command, err error) error {
	text := err.Error()
	if argument, rest, ok := strings.Cut(text, " for "); ok && strings.HasPrefix(argument, "invalid argument ") {
		name, _, _ := strings.Cut(rest, " flag:")
		text = fmt.Sprintf("%s is not a valid value for %s", strings.TrimPrefix(argument, "invalid argument "), strings.Trim(name, `"`))
	}
	return usage(cmd, text)
}

// usage is a command line that cannot be understood.
func usage(cmd *cobra.Command, why string) *problem {
	return &problem{exitUsage, "the command line is not understood", why, "`" + cmd.CommandPath() + " --help`"}
}

// explain makes three lines of any error.
func explain(ctx context.Context, err error, cmd *cobra.Command) *problem {
	var p *problem
	if errors.As(err, &p) {
		return p
	}
	if ctx.Err() != nil {
		return &problem{exitFailure, "interrupted", "a signal ended the command before it was done", "the same command again, to start over"}
	}
	if p := cmp.Or(explainVerb(err, cmd), explainClient(err)); p != nil {
		return p
	}
	var pathErr *fs.PathError
	if errors.As(err, &pathErr) {
		return &problem{exitFailure, "a file cannot be used", fmt.Sprintf("%s: %v", pathErr.Path, pathErr.Err), "the same command with a file that this user can use"}
	}
	return &problem{exitFailure, cmd.CommandPath() + " failed", deepest(err).Error(), "`" + cmd.CommandPath() + " --help`"}
}

// explainClient makes three lines of what package client returns; nil for other errors.
func explainClient(err error) *problem {
	var cursor *client.CursorError
	if errors.As(err, &cursor) {
		p := &problem{exitFailure, fmt.Sprintf("%s cannot be read from offset %d", quoteStream(cursor.Stream), cursor.Requested), "", ""}
		if cursor.InFuture {
			p.why = fmt.Sprintf("the next record of shard %d gets offset %d", cursor.Shard, cursor.Available)
			p.next = fmt.Sprintf("`felix sub %s --from latest`", cursor.Stream)
		} else {
			p.why = fmt.Sprintf("the oldest record that shard %d keeps has offset %d", cursor.Shard, cursor.Available)
			if cursor.LostLog() {
				p.why = fmt.Sprintf("the broker has lost the log of shard %d, which goes on at offset %d", cursor.Shard, cursor.Available)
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
			"`felix group create`, or the same command to start again at the oldest record",
		}
	}
	var unanswered *client.HandlerError
	if errors.As(err, &unanswered) {
		return &problem{
			exitFailure, "there is no reply from " + quoteStream(unanswered.Stream), unanswered.Message,
			"the same command with other data; this is what the program says that serves the stream",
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
		p.next = "felix serve " + refused.Stream + " -- COMMAND, in another terminal"
	case refused.Op == "request" && errors.Is(err, client.ErrOutcomeUnknown):
		p.code = exitUnavailable
		p.next = "the same command again, if the request may be handled twice"
	case errors.Is(err, client.ErrNotFound):
		p.code = exitNotFound
		p.next = fmt.Sprintf("`felix %s ls`, or `felix %[1]s create %s`", noun(refused), refused.Stream)
	case errors.Is(err, client.ErrUnauthenticated):
		p.code, p.what, p.next = exitDenied, "the broker does not let you in", giveKey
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
		p.next = "the same command in a moment"
	case errors.Is(err, client.ErrInvalid), errors.Is(err, client.ErrUnsupported):
		p.code = exitUsage
		p.next = fmt.Sprintf("`felix %s info %s`", noun(refused), refused.Stream)
		if record.CheckName(noun(refused), refused.Stream) != nil {
			p.next = "`felix " + noun(refused) + " ls`"
		}
	case errors.Is(err, client.ErrOutcomeUnknown) && noun(refused) == "cache":
		p.code = exitUnavailable
		p.next = "`felix cache keys " + refused.Stream + "`, and get with the key, to see what is there now"
	case errors.Is(err, client.ErrOutcomeUnknown):
		p.code = exitUnavailable
		p.next = "`felix sub " + refused.Stream + " --from earliest`, to see whether it arrived"
	case errors.Is(err, client.ErrStorage):
		p.next = "`felix wal verify DATA` when the broker has ended, DATA being its data directory; its log and /ready say more"
	case errors.Is(err, client.ErrUnavailable), errors.Is(err, context.DeadlineExceeded):
		p.code = exitUnavailable
		p.next = "`felixd`, if the broker does not run; otherwise the same command with another --server"
	default:
		p.next = "the same command again; the broker's log says more"
	}
	return p
}

// noun says what the name in an error is the name of: a stream or a cache.
func noun(e *client.Error) string {
	if op, _, _ := strings.Cut(e.Op, " "); op == "cache" || op == "counter" {
		return "cache"
	}
	return "stream"
}

// failedTo says which operation failed.
func failedTo(e *client.Error) string {
	switch e.Op {
	case "request":
		return "there is no reply from " + quoteStream(e.Stream)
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

// reason says why in words of the broker, or of the network when it never answered.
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
		return "it gave no reason"
	}
	return text
}

// deepest is the cause at the end of a chain, which has the values; what wraps it says where in our code.
func deepest(err error) error {
	for {
		next := errors.Unwrap(err)
		if next == nil {
			return err
		}
		err = next
	}
}

// distrust says why the broker's certificate is not trusted, "" when that is not the reason of err.
func distrust(err error) string {
	var host x509.HostnameError
	var invalid x509.CertificateInvalidError
	switch {
	case errors.As(err, new(x509.UnknownAuthorityError)):
		return "none of the trusted certificates vouches for that of the broker"
	case errors.As(err, &host):
		return fmt.Sprintf("the broker's certificate is not for %s", host.Host)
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

// quoted makes one word for a shell of a path.
func quoted(path string) string {
	if !strings.ContainsAny(path, " \t'\"`$&|;<>()*?#~[]{}!\\") {
		return path
	}
	return "'" + strings.ReplaceAll(path, "'", `'\''`) + "'"
}

// asksAdmin finds the commands that ask the admin listener.
var asksAdmin = regexp.MustCompile("`felix (stream |group |whoami|tenant |cache (?:ls|info|create))")

// aimed gives the commands in a text the broker and the names that flags gave to this one, so that they are about the same.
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
			text = asksAdmin.ReplaceAllString(text, "`felix --admin HOST:PORT $1") + "; HOST:PORT is the admin listener of the broker"
		}
	}
	return strings.ReplaceAll(text, "`felix ", "`felix"+flags+" ")
}
