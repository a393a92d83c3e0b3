package broker

import (
	"flag"
	"fmt"
	"os"
	"runtime"
	"testing"

	"go.uber.org/goleak"
)

func TestMain(m *testing.M) {
	// Parallel tests mostly wait for elections and timeouts. The command line can override this value.
	flag.Set("test.parallel", fmt.Sprint(max(6, runtime.GOMAXPROCS(0))))
	flag.Parse()
	// Tests of the development context never touch the real one.
	home, err := os.MkdirTemp("", "felix-home-")
	if err != nil {
		panic(err)
	}
	os.Setenv("XDG_CONFIG_HOME", home)
	goleak.VerifyTestMain(m, goleak.Cleanup(func(code int) {
		os.RemoveAll(home)
		os.Exit(code)
	}))
}
