package client

import (
	"context"
	"flag"
	"fmt"
	"runtime"
	"testing"
	"time"

	"go.uber.org/goleak"

	"felix/core/await"
	"felix/netio/memnet"
)

func TestMain(m *testing.M) {
	// Parallel tests mostly wait for protocol timeouts. The command line can override this value.
	flag.Set("test.parallel", fmt.Sprint(max(6, runtime.GOMAXPROCS(0))))
	goleak.VerifyTestMain(m)
}

// within returns a context with the timeout for one step of a test. Brokers and clients that are
// started with it use the network of the test.
func within(t testing.TB) context.Context {
	ctx, cancel := context.WithTimeout(memnet.Context(t), testTimeout)
	t.Cleanup(cancel)
	return ctx
}

// eventually polls a condition until it holds, and ends the test at the timeout.
var eventually = await.Poller{Interval: time.Millisecond, Timeout: testTimeout}.Until
