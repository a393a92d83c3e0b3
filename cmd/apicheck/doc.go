// Apicheck fails if the stable Go packages or the REST API have changed incompatibly since the last release.
//
//	go run -C cmd/apicheck .           # check
//	go run -C cmd/apicheck . -record   # check, and make the current API the baseline
//
// The baselines are in the directory released, and describe 0.1.0-rc.2. They do not depend on git history, the
// toolchain or the module path.
//
// Additions pass the check, and become binding when a release records them. The flag -force records an incompatible
// API too.
//
// # Go
//
// released/go.txt has one line for each constant, variable, function, type, field and method, in the manner of the api
// directory of the Go repository. Every line must stay true. The list includes all types that are reachable through
// aliases, fields and signatures. A type of an unstable package appears under its alias in a stable package, so it can
// move. A reachable type without such an alias is an error, because it is usually a leak.
//
// As in the Go 1 compatibility promise, a struct may gain fields, so unkeyed literals are not covered. Neither is the
// comparability of structs. The check reports a few harmless changes, such as a new name for the unexported parameter
// type of an option. Edit the baseline in that case.
//
// The program does not use golang.org/x/exp/cmd/apidiff, because its baseline is binary export data that contains the
// module path and cannot be reviewed.
//
// # REST
//
// released/openapi.json is the response of a broker to GET /v1/openapi.json, without the descriptions. The
// library oasdiff compares it with the current response. Its warnings count as errors, and so does the removal of any
// field from a response.
//
// Neither check sees a change of behaviour behind an unchanged declaration.
package main
