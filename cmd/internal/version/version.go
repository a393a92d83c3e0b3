package version

import (
	"fmt"

	"github.com/spf13/cobra"

	"felix/broker"
	"felix/core/compat"
)

// Text returns the release and, on a second line, the supported cluster versions. It has no final newline.
func Text() string {
	return broker.Version() + "\nsupported cluster versions: " + FormatRange(broker.ClusterVersions())
}

// FormatRange formats a range of cluster versions as the broker's messages do.
func FormatRange(oldest, newest int) string {
	return compat.Range{Min: compat.Version(oldest), Max: compat.Version(newest)}.String()
}

// AddFlag adds --version to a root command whose RunE and PersistentPreRunE are already set. The flag prints the
// name of the program and Text instead of running them.
//
// Cobra's own flag needs a template for this format. A program that can execute templates keeps all exported methods
// of its dependencies, because the linker must assume that a template calls them. That adds 8 MB to felix.
func AddFlag(root *cobra.Command) {
	isWanted := root.Flags().BoolP("version", "v", false, "version for "+root.Name())
	if prepare := root.PersistentPreRunE; prepare != nil {
		root.PersistentPreRunE = func(cmd *cobra.Command, args []string) error {
			if *isWanted {
				return nil
			}
			return prepare(cmd, args)
		}
	}
	run := root.RunE
	root.RunE = func(cmd *cobra.Command, args []string) error {
		if !*isWanted {
			return run(cmd, args)
		}
		_, err := fmt.Fprintln(cmd.OutOrStdout(), root.Name(), Text())
		return err
	}
}
