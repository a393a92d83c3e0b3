// Package unstable gives felix's own programs and tests access to the internals of a broker. It is not part of the
// stable API: any release may change or remove anything in it. Applications use packages broker, broker/api and client.
//
// The package is not below broker/internal, because its users are in cmd, client and perf.
//
// Package broker imports this package, and not the reverse. A broker.Broker embeds a [Handle] under an unexported name.
// It thereby implements [Broker] without having any exported method or field that mentions an internal type.
//
// All functions are safe for concurrent use.
package unstable
