package main

import (
	"fmt"
	"strings"
	"text/tabwriter"

	"github.com/spf13/cobra"

	"felix/cmd/internal/settings"
)

// configCommand is "felixd config": looking at a configuration without starting a broker.
func configCommand(p process, load func() (*settings.Result, error)) *cobra.Command {
	config := &cobra.Command{
		Use:   "config",
		Short: "Look at the configuration without starting",
		Args:  cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return fmt.Errorf("config needs a command: show, check or example")
		},
	}

	var effective bool
	show := &cobra.Command{
		Use:   "show",
		Short: "Print the settings that were given, with --effective all of them, and where each comes from",
		Args:  cobra.NoArgs,
		RunE: func(*cobra.Command, []string) error {
			loaded, err := load()
			printValues(p, loaded, effective)
			return err
		},
	}
	show.Flags().BoolVar(&effective, "effective", false, "print every setting, defaults too")

	check := &cobra.Command{
		Use:   "check",
		Short: "Report every problem of the configuration; where none is given, of the running broker's",
		Args:  cobra.NoArgs,
		RunE: func(*cobra.Command, []string) error {
			loaded, err := load()
			for _, warning := range loaded.Warnings {
				fmt.Fprintf(p.stderr, "felixd: warning: %s\n", warning)
			}
			if brokers := localBrokers(p); loaded.File == "" && len(loaded.Explicit()) == 0 && len(brokers) > 0 {
				return checkRunningBrokers(p, brokers)
			}
			if err != nil {
				return err
			}
			fmt.Fprintln(p.stdout, "The configuration is good.")
			return nil
		},
	}

	example := &cobra.Command{
		Use:   "example",
		Short: "Print a configuration file with every setting and its default, for --config",
		Args:  cobra.NoArgs,
		Run:   func(*cobra.Command, []string) { printExample(p) },
	}
	config.AddCommand(show, check, example)
	return config
}

// printExample prints every setting as a comment. One whose default is told in words gets no value.
func printExample(p process) {
	fmt.Fprintln(p.stdout, "# Settings of felixd, each with its default. Take the # away in front of those to change.")
	for _, s := range settings.All() {
		fmt.Fprintf(p.stdout, "\n# %s (%s; default %s)\n", s.Help, s.AllowedValues, s.Default)
		fmt.Fprintln(p.stdout, strings.TrimRight("#"+s.Key+": "+s.DefaultValue(), " "))
	}
}

// printValues prints key, value and origin of each setting.
func printValues(p process, loaded *settings.Result, effective bool) {
	table := tabwriter.NewWriter(p.stdout, 0, 0, 2, ' ', 0)
	fmt.Fprintln(table, "KEY\tVALUE\tORIGIN")
	shown := 0
	for _, v := range loaded.Values {
		if v.Origin == settings.OriginDefault && !effective {
			continue
		}
		shown++
		value := v.Text
		if value == "" {
			value = "-"
		}
		fmt.Fprintf(table, "%s\t%s\t%s\n", v.Key, value, v.Origin)
	}
	if shown == 0 {
		fmt.Fprintln(p.stdout, "Nothing is set; every setting has its default. `felixd config show --effective` prints them.")
		return
	}
	table.Flush()
	if !effective {
		fmt.Fprintf(p.stdout, "%d more have their defaults; --effective shows them.\n", len(loaded.Values)-shown)
	}
}
