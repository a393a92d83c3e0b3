// Package interop contains black-box tests of clients against real brokers. It
// tests the published Python client of FLX1 (felix-client 0.6.2 from PyPI), and
// runs both that client and the Go client over a faulty network.
//
// The Go client and the broker could share a misreading of the protocol. The
// Python client was written independently and sees only bytes on a socket, so
// it exposes such mistakes.
//
// The faulty network is a UDP proxy (proxy_test.go) that drops, duplicates,
// delays, reorders and corrupts datagrams, blocks traffic, and changes clients'
// source ports. faulty_network_test.go and blocking_test.go use it with the Go
// client.
//
// # Structure of a Python client test
//
//	go test ── starts ──> felixd     one per test, with its own ports and data
//	   │                    ▲
//	   │ JSON lines         │ directly, or through the UDP proxy
//	   └────────────> driver.py      the Python client's sync or async API
//
// TestMain builds felixd and creates a Python virtual environment once, in a
// temporary directory. The driver executes one command per input line and writes
// one response line for each. It checks nothing; all assertions are in Go.
// quickstart.py and quickstart_async.py are standalone programs that show the
// client's documented basic usage.
//
// guide_test.go extracts the Python and Rust programs from
// docs/guides/python-rust, runs them, and compares their output with the page.
//
// # Rules
//
//  1. The client is unmodified and configured only through its constructor.
//     FELIX_ variables are removed from the environment of both processes.
//  2. Payloads and offsets are compared exactly, and each record must arrive once.
//  3. Tests wait for events, not for fixed times: a response, a datagram, a gauge
//     that reaches 0, or a process exit. Each wait times out after 90 s.
//
// # Running the tests
//
// Tests of the Go client always run. Tests of the published client require
// FELIX_INTEROP=1, which CI sets. They install the client from PyPI, and fail if
// PyPI or python3 with its venv module is unavailable. FELIX_TEST_PINNED=1
// starts the brokers with pinned cores.
//
// TestRustGuide requires FELIX_INTEROP_RUST=1, which the nightly checks set. It
// needs cargo, a C compiler and crates.io, and compiles for several minutes. Set
// CARGO_TARGET_DIR to keep the compiled dependencies between runs.
//
// The tests of the published tools felixctl and felix-loadgen require their paths
// in FELIX_FELIXCTL and FELIX_LOADGEN.
//
// # Decisions
//
//   - A single command-driven driver replaces a script per test, so a scenario
//     with both clients, the broker and the proxy reads as one Go function.
//   - The driver runs the synchronous API on worker threads of its event loop, so
//     the same scenarios run against both APIs.
//   - driver.py and quickstart_async.py exit with os._exit. Threads of the
//     asynchronous client call into the interpreter during its shutdown, which
//     crashed 2 of 12 runs.
//   - A blocked proxy is unblocked when the client dials again, not after a fixed
//     time. The dial proves that the client abandoned the old connection after
//     its idle timeout of 6 s.
//
// Start reading at main_test.go, then driver_test.go and scripts/driver.py.
// resume_test.go is a good example of a complete scenario.
package interop
