// Package settings builds a broker.Config from flags, environment variables and a YAML file.
//
// A single table defines all settings, and takes the numeric ones from broker/limits.go. felixd and
// the broker that felix bench starts use this package. A program that embeds a broker fills in a
// broker.Config directly instead.
//
// Flags override the environment, the environment overrides the file, and the file overrides the
// defaults. Load reports all errors together, each with the key, value, origin and remedy.
//
// A mistaken path can start a new, empty broker in place of the configured one. A path in the file therefore does not
// depend on the working directory, and paths.go rejects the spellings that only a shell would understand.
//
// # Adding a setting
//
// For a numeric setting, add a row with a Key to the table in broker/limits.go; this package needs
// no change. For any other setting, add a row to buildSettings in settings.go, and to listKeys if it is a list. Then
// regenerate docs/reference/settings.md:
//
//	go test ./cmd/internal/settings -update
//
// There are fewer than 100 settings, and a test keeps it so. A limit that only tests or embedding programs change needs
// no Key.
//
// # Removing a setting
//
// A release accepts the settings of the previous minor release. A setting that was merged into another setting or
// retired therefore becomes a former setting: it keeps its effect, causes a warning, and is listed only while it is
// set. Mark a numeric setting with IsRetired in broker/limits.go, and move any other setting to formerSettings. A
// release later, move its key to removedKeys.
//
// # Threading
//
// The table is never modified after initialization, so every function is safe for concurrent use.
package settings
