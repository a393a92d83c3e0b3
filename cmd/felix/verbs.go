package main

import (
	"cmp"
	"fmt"
	"strings"

	"github.com/spf13/cobra"
)

// This file builds the commands that group other commands, and explains command lines that use the wrong verb.

// standardVerbs maps words that users may try to the verb that felix uses for the same action. They are not aliases,
// so that every command has one name in scripts and documents.
var standardVerbs = map[string]string{
	"info": "show", "describe": "show", "inspect": "show",
	"del": "rm", "delete": "rm", "remove": "rm", "revoke": "rm",
	"seek": "reset",
}

// replacedCommands maps removed commands and likely guesses to the right command where standardVerbs would give a
// wrong hint or none. In particular, a user who wants to remove a key must not be sent to the command that removes the
// whole cache.
var replacedCommands = map[string]string{
	"felix cache del":       "felix cache keys rm",
	"felix cache delete":    "felix cache keys rm",
	"felix cache remove":    "felix cache keys rm",
	"felix cluster ls":      "felix cluster nodes ls",
	"felix cluster rm":      "felix cluster nodes rm",
	"felix cluster remove":  "felix cluster nodes rm",
	"felix connection rm":   "felix connection close",
	"felix storage compact": "felix storage purge",
	"felix stream get":      "felix stream show",
	"felix stream purge":    "felix stream clear",
	"felix stream truncate": "felix stream clear",
	"felix topic":           "felix stream",
}

// parentCommand returns a command that only groups subcommands. It gives the subcommand ls the alias list.
func parentCommand(use, short string, subcommands ...*cobra.Command) *cobra.Command {
	cmd := &cobra.Command{
		Use: use, Short: short, Args: rejectUnknownSubcommand,
		RunE: func(cmd *cobra.Command, _ []string) error { return cmd.Help() },
	}
	cmd.AddCommand(subcommands...)
	if ls := findSubcommand(cmd, "ls"); ls != nil {
		ls.Aliases = []string{"list"}
	}
	return cmd
}

// collectionCommand returns the parent command for the parts of an object, such as the keys of a cache. Without a
// subcommand it fails instead of printing its help, which a script could mistake for the list.
func collectionCommand(use, short string, subcommands ...*cobra.Command) *cobra.Command {
	cmd := parentCommand(use, short, subcommands...)
	cmd.Args = func(cmd *cobra.Command, _ []string) error {
		var verbs []string
		for _, sub := range cmd.Commands() {
			verbs = append(verbs, sub.Name())
		}
		return usageError(cmd, fmt.Sprintf("%s must be followed by a command: %s",
			cmd.CommandPath(), strings.Join(verbs, ", ")))
	}
	return cmd
}

// findSubcommand returns the subcommand of cmd that has the given name, or nil.
func findSubcommand(cmd *cobra.Command, name string) *cobra.Command {
	for _, sub := range cmd.Commands() {
		if sub.Name() == name {
			return sub
		}
	}
	return nil
}

// rejectUnknownSubcommand validates the arguments of a parent command. It rejects any argument and
// suggests the subcommand that the user probably wants.
func rejectUnknownSubcommand(cmd *cobra.Command, args []string) error {
	if len(args) == 0 {
		return nil
	}
	p := usageError(cmd, fmt.Sprintf("unknown command %q", args[0]))
	if path := suggestCommand(cmd, args[0]); path != "" {
		p.hint = "`" + path + " --help`"
	}
	return p
}

// suggestCommand returns the path of the command that replaces or resembles word, an unknown subcommand of parent. It
// returns "" if there is none.
func suggestCommand(parent *cobra.Command, word string) string {
	if path, ok := replacedCommands[parent.CommandPath()+" "+word]; ok {
		return path
	}
	verb := cmp.Or(standardVerbs[word], word)
	if verb == "show" && findSubcommand(parent, verb) == nil {
		verb = "status" // The subject exists only once, as the cluster does.
	}
	if sub := findSubcommand(parent, verb); sub != nil {
		return sub.CommandPath()
	}
	parent.SuggestionsMinimumDistance = 2
	if near := parent.SuggestionsFor(word); len(near) > 0 {
		return parent.CommandPath() + " " + near[0]
	}
	return ""
}
