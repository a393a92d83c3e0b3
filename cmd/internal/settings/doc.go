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
// A limit that only tests or embedding programs change needs no Key.
//
// # Threading
//
// The table is never modified after initialization, so every function is safe for concurrent use.
package settings
