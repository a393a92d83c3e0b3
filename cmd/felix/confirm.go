package main

import (
	"errors"
	"fmt"
	"net/url"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"felix/broker/api"
	"felix/broker/rest"
)

// This file asks for the confirmation of commands that delete or skip data.

// addYesFlag adds the flag that skipsConfirmation reads.
func addYesFlag(cmd *cobra.Command) *cobra.Command {
	cmd.Flags().BoolP("yes", "y", false, "skip the confirmation prompt")
	return cmd
}

func skipsConfirmation(cmd *cobra.Command) bool {
	yes, _ := cmd.Flags().GetBool("yes")
	return yes
}

// A deletion is a request to the admin listener that may delete or skip data.
type deletion struct {
	target  rest.Target
	body    any
	name    string // the text that the user types to confirm
	subject string // the object that loses data, such as "stream orders"
	// isRemoval is set if the object itself is deleted, which needs a confirmation even if it has no data.
	isRemoval bool
}

// describe returns the sentences that state the effect of d.
func (d *deletion) describe(c *adminClient, impact *api.Impact) string {
	text := fmt.Sprintf("This changes %s at %s.", d.subject, c.brokerAddr)
	if d.isRemoval {
		text = fmt.Sprintf("This removes %s at %s.", d.subject, c.brokerAddr)
	}
	return strings.TrimSpace(text + " " + replaceControlChars(impact.Summary))
}

func (d *deletion) preview(cmd *cobra.Command, c *adminClient) (impact api.Impact, err error) {
	_, err = c.send(cmd.Context(), d.target.With(url.Values{"dry_run": {"true"}}), d.body, &impact)
	if r, ok := errors.AsType[*api.Error](err); ok && r.Status >= 500 {
		r.Message += "; to proceed without counting the losses, pass --yes"
	}
	return impact, err
}

// maxPreviews limits the attempts of sendConfirmed. The second prompt is the last, and a preview without losses has
// none.
const maxPreviews = 3

// sendConfirmed sends d and decodes the response into out. Without --yes, it first shows what d would delete, asks for
// a confirmation, and has the broker delete no more than that. If more has arrived by then, it asks once more, for any
// amount, because the contents of a busy stream never stand still. Its errors are those of adminClient.send.
func (a *app) sendConfirmed(cmd *cobra.Command, c *adminClient, d deletion, out any) error {
	if skipsConfirmation(cmd) {
		_, err := c.send(cmd.Context(), d.target, d.body, out)
		return err
	}
	hasAsked := false
	for attempt := 1; ; attempt++ {
		impact, err := d.preview(cmd, c)
		if err != nil {
			return err
		}
		token := impact.Confirm
		if impact.Summary != "" || d.isRemoval {
			effect := d.describe(c, &impact)
			if hasAsked {
				token = impact.ConfirmAny
				effect = "Nothing was changed, because the losses have grown. " + effect +
					" It also covers whatever arrives until you confirm."
			}
			if err := a.confirmEffect(cmd, d.name, effect); err != nil {
				return err
			}
			hasAsked = true
		}
		_, err = c.send(cmd.Context(), d.target.With(url.Values{"confirm": {token}}), d.body, out)
		if r, ok := errors.AsType[*api.Error](err); !ok || r.Reason != api.ReasonImpactGrown || attempt == maxPreviews {
			return err
		}
	}
}

// confirmEffect states an effect, and asks the user to confirm it by typing name. Without a terminal, it returns an
// error that states the effect and suggests --yes.
func (a *app) confirmEffect(cmd *cobra.Command, name, effect string) error {
	if !a.interactive {
		return &userError{
			exitUsage, "this command deletes data and needs confirmation, but standard input is not a terminal",
			effect, "`" + formatCommandLine(cmd) + " --yes`",
		}
	}
	typed := a.prompt(fmt.Sprintf("%s\nType %s to confirm: ", effect, name))
	switch {
	case typed == name:
		return nil
	case cmd.Context().Err() != nil:
		return cmd.Context().Err()
	}
	return &userError{
		exitFailure, "nothing was removed", fmt.Sprintf("you typed %q instead of %q", typed, name),
		"run the command again",
	}
}

// formatCommandLine returns the command with its arguments and its own flags. Hints get the global flags later.
func formatCommandLine(cmd *cobra.Command) string {
	line := cmd.CommandPath()
	for _, arg := range cmd.Flags().Args() {
		line += " " + shellQuote(arg)
	}
	cmd.LocalFlags().VisitAll(func(f *pflag.Flag) {
		switch value := f.Value.String(); {
		case !f.Changed || f.Name == "yes":
		case f.NoOptDefVal == "":
			line += " --" + f.Name + " " + shellQuote(value)
		case value == f.NoOptDefVal:
			line += " --" + f.Name
		default:
			line += " --" + f.Name + "=" + value
		}
	})
	return line
}
