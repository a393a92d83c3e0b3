// Package requestfuzz contains only tests: a structure-aware fuzzer that sends extreme but
// well-formed requests to a broker, and checks that the broker's allocation is bounded by the sizes
// of the request and the response.
//
// It is a separate package because it measures the allocation of the whole process, in which no
// other test may run at the same time.
//
// # Targets
//
// A target is a type of request. The targets come from the broker's own tables, so that a new request
// is fuzzed without a change here:
//
//	JSON messages   wire.EmptyMessages; the fields are found by reflection
//	binary frames   every wire.FrameKind; the fields are found by reflection
//	REST routes     rest.Routes; parameters and bodies come from /v1/openapi.json
//
// # Inputs
//
// An input is the name of a target, a list of choices with one byte for each field of the request, and
// whether long values may fill a whole frame.
// Choice 0 selects a valid value, and the other choices select extremes: the largest valid and
// invalid numbers, long text with and without escapes, and long lists of empty elements. The first
// choice selects the caller: an administrator, a key that lacks the permission, or a client without
// credentials.
//
// Extremes reach a handler only if the other fields are valid. The test therefore fails if the broker
// rejects the request in which all choices are 0. Add the new field to validValues in that case.
//
// # Invariants
//
//  1. While it serves a request, the process allocates at most 8 times the size of the request, plus
//     12 times the size of the response, plus 1 MiB. The table allowances has the further terms for
//     requests that read the log, repeat a key, create shards or settle many ranges. The race detector
//     changes allocation, so this invariant is not checked with it.
//  2. The broker ends every exchange, and accepts a publish afterwards.
//
// # Running
//
// By default, the seed corpus varies all fields of one kind together, and each key together with each
// list. With FELIX_TEST_LONG=1, it also tries every choice for every field, and frames of
// 16 MiB in addition to 512 KiB. The flag -targets selects targets, -v prints the measurements, and
// -fuzz FuzzRequests explores combinations of fields.
package requestfuzz
