package main

import (
	"errors"
	"fmt"
	"strings"
	"text/tabwriter"

	"github.com/spf13/cobra"

	"felix/cmd/internal/settings"
)

// configCommand returns "felixd config", which inspects the configuration without starting a
// broker.
func configCommand(p processEnv, load func() (*settings.LoadResult, error)) *cobra.Command {
	config := &cobra.Command{
		Use:   "config",
		Short: "Inspect the configuration without starting a broker",
		Args:  cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return errors.New("config requires a subcommand: show, check or example")
		},
	}

	var effective bool
	show := &cobra.Command{
		Use:   "show",
		Short: "Print the configured settings with their values and origins",
		Args:  cobra.NoArgs,
		RunE: func(*cobra.Command, []string) error {
			loaded, err := load()
			printSettingValues(p, loaded, effective)
			return err
		},
	}
	show.Flags().BoolVar(&effective, "effective", false, "include settings that have their default value")

	check := &cobra.Command{
		Use:   "check",
		Short: "Validate the given configuration, or that of the running broker if none is given",
		Args:  cobra.NoArgs,
		RunE: func(*cobra.Command, []string) error {
			loaded, err := load()
			for _, warning := range loaded.Warnings {
				fmt.Fprintf(p.stderr, "felixd: warning: %s\n", warning)
			}
			brokers := localBrokers(p)
			if loaded.ConfigFile == "" && len(loaded.ExplicitValues()) == 0 && len(brokers) > 0 {
				return checkRunningBrokerConfigs(p, brokers)
			}
			if err != nil {
				return err
			}
			fmt.Fprintln(p.stdout, "The configuration is valid.")
			return nil
		},
	}

	example := &cobra.Command{
		Use:   "example",
		Short: "Print a sample file for --config that lists every setting and its default",
		Args:  cobra.NoArgs,
		Run:   func(*cobra.Command, []string) { printExampleConfig(p) },
	}
	config.AddCommand(show, check, example)
	return config
}

// printExampleConfig prints a configuration file in which every setting is commented out. A setting
// whose default is a description, such as "one per core", is printed without a value.
func printExampleConfig(p processEnv) {
	fmt.Fprintln(p.stdout, "# felixd settings with their defaults. Uncomment a setting to change it.")
	for _, s := range settings.All() {
		fmt.Fprintf(p.stdout, "\n# %s (%s; default %s)\n", s.Help, s.AllowedValues, s.Default)
		fmt.Fprintln(p.stdout, strings.TrimRight("#"+s.Key+": "+s.DefaultYAML(), " "))
	}
}

// printSettingValues prints the key, value and origin of each setting. It omits settings that have
// their default value unless includeDefaults is true.
func printSettingValues(p processEnv, loaded *settings.LoadResult, includeDefaults bool) {
	table := tabwriter.NewWriter(p.stdout, 0, 0, 2, ' ', 0)
	fmt.Fprintln(table, "KEY\tVALUE\tORIGIN")
	shown := 0
	for _, v := range loaded.Values {
		if v.Origin == settings.OriginDefault && !includeDefaults {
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
		fmt.Fprintln(p.stdout, "All settings have their default values. `felixd config show --effective` prints them.")
		return
	}
	table.Flush()
	if !includeDefaults {
		fmt.Fprintf(p.stdout, "%d other settings have their default values; --effective shows them.\n", len(loaded.Values)-shown)
	}
}
