// Package settings reads the configuration of a broker as a program gets it: flags, environment and a file. One table has every
// setting; the numbers in it are those of felix.AllLimits. Felixd and the broker of felix bench use it; a program that embeds a
// broker fills in a felix.Config.
//
// A flag wins over the environment, the environment over the file, and the file over the default. Every problem is reported at
// once, each in a sentence with key, value, origin and remedy.
//
// # To add a setting
//
// A number is a row of felix.AllLimits with a Key and needs nothing here. Anything else is a row of table in settings.go. Then
// go test ./cmd/internal/settings -update writes docs/settings.md.
package settings
