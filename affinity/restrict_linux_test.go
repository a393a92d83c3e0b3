package affinity

import (
	"fmt"
	"os"
	"os/exec"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"felix/core/await"
)

func TestStartCommandRestrictsOnlyTheChild(t *testing.T) {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	before := currentMask().cpus
	last := before[len(before)-1]
	var status strings.Builder
	cmd := exec.Command("cat", "/proc/self/status")
	cmd.Stdout = &status
	if err := StartCommand(cmd, []int{last}); err != nil {
		t.Fatal(err)
	}
	if err := cmd.Wait(); err != nil {
		t.Fatal(err)
	}
	if want := fmt.Sprintf("Cpus_allowed_list:\t%d\n", last); !strings.Contains(status.String(), want) {
		t.Errorf("%q is missing in:\n%s", want, &status)
	}
	if after := currentMask().cpus; !slices.Equal(after, before) {
		t.Errorf("the mask of the calling thread changed from %v to %v", before, after)
	}
	if err := StartCommand(exec.Command("cat"), []int{maxCPUs}); err == nil {
		t.Error("the command started on a CPU that does not exist")
	}
}

func TestChildOutlivesTheThreadThatCalledStartCommand(t *testing.T) {
	cmd := exec.CommandContext(t.Context(), "cat")
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	stdin, err := cmd.StdinPipe()
	if err != nil {
		t.Fatal(err)
	}
	threadID := make(chan int)
	var start func()
	start = func() {
		runtime.LockOSThread() // The thread ends with this goroutine, like that of a pinned core.
		if syscall.Gettid() == os.Getpid() {
			// The main thread never ends, so this goroutine keeps the next one away from it.
			defer runtime.UnlockOSThread()
			go start()
			<-t.Context().Done()
			return
		}
		err = StartCommand(cmd, nil)
		threadID <- syscall.Gettid()
	}
	go start()
	thread := fmt.Sprint("/proc/self/task/", <-threadID)
	if err != nil {
		t.Fatal(err)
	}
	poller := await.Poller{Interval: time.Millisecond, Timeout: time.Minute}
	poller.Until(t, "the thread ends", func() bool {
		_, err := os.Stat(thread)
		return err != nil
	})
	stdin.Close()
	if err := cmd.Wait(); err != nil {
		t.Errorf("the child has ended with %v", err)
	}
}

// TestRestartKeepsParentDeathSignal restarts a child process from a thread other than its main
// thread.
func TestRestartKeepsParentDeathSignal(t *testing.T) {
	const childArg = "restart-from-another-thread"
	if os.Args[len(os.Args)-1] == childArg {
		for {
			// Each goroutine keeps its thread, so at most one of them runs on the main thread.
			onMainThread := make(chan struct{})
			go func() {
				runtime.LockOSThread()
				if syscall.Gettid() == os.Getpid() {
					close(onMainThread)
					select {}
				}
				err := RestartWithTimerSlack(123 * time.Microsecond)
				fmt.Print(parentDeathSignal, err)
				syscall.Exit(0)
			}()
			<-onMainThread
		}
	}
	cmd := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^TestRestartKeepsParentDeathSignal$", childArg)
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if output, err := cmd.CombinedOutput(); err != nil || string(output) != "9 <nil>" {
		t.Errorf("the restarted process printed %q and ended with %v; want signal 9 and no error", output, err)
	}
}
