package main

import (
	"cmp"
	"fmt"
	"log/slog"
	"net"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"felix/broker"
)

const (
	// startTimeoutExtension is the additional time that felixd repeatedly requests from systemd
	// during startup. Startup has no time limit, because log recovery grows with the size of the
	// log, peers may be unavailable, and a restart would help in neither case.
	startTimeoutExtension = 20 * time.Second
	// heartbeatsPerSystemdTimeout is the number of heartbeats sent during each systemd timeout
	// period.
	heartbeatsPerSystemdTimeout = 4
	// systemdNotifyTimeout limits how long a notification blocks if systemd does not read its
	// socket.
	systemdNotifyTimeout = 5 * time.Second
)

// A systemdNotifier reports the broker's state to systemd with the sd_notify(3) protocol. It does
// nothing if NOTIFY_SOCKET is not set. Except for setStartupProgress, its methods must not be
// called concurrently.
type systemdNotifier struct {
	send            func(message string)
	watchdogTimeout time.Duration // the unit's WatchdogSec, or 0 if it has none
	stopHeartbeat   func()        // stops the current heartbeat goroutine and waits for it
	startupProgress atomic.Pointer[broker.StartupProgress]
}

func newSystemdNotifier(environ []string, log *slog.Logger) *systemdNotifier {
	env := map[string]string{}
	for _, entry := range environ {
		name, value, _ := strings.Cut(entry, "=")
		env[name] = value
	}
	n := &systemdNotifier{send: func(string) {}, stopHeartbeat: func() {}}
	socket := env["NOTIFY_SOCKET"]
	if socket == "" {
		return n
	}
	n.send = func(message string) {
		if err := sendDatagram(socket, message); err != nil {
			log.Warn("cannot notify systemd, which may terminate the broker; check NOTIFY_SOCKET", "error", err)
		}
	}
	micros, err := strconv.ParseUint(env["WATCHDOG_USEC"], 10, 48)
	if pid := env["WATCHDOG_PID"]; err == nil && (pid == "" || pid == strconv.Itoa(os.Getpid())) {
		n.watchdogTimeout = time.Duration(micros) * time.Microsecond
	}
	return n
}

// setStartupProgress sets the status that the next startup heartbeat sends.
func (n *systemdNotifier) setStartupProgress(p broker.StartupProgress) { n.startupProgress.Store(&p) }

// notifyStarting keeps extending systemd's startup timeout and reporting the progress, until the
// broker is ready or is stopping.
func (n *systemdNotifier) notifyStarting() {
	start := time.Now()
	n.startHeartbeat(startTimeoutExtension, func() {
		progress := *cmp.Or(n.startupProgress.Load(), new(broker.StartupProgress))
		progress.ElapsedSeconds = int64(time.Since(start) / time.Second)
		// The status can quote a peer, and a newline would begin another variable.
		status := strings.ReplaceAll(progress.String(), "\n", " ")
		n.send(fmt.Sprintf("EXTEND_TIMEOUT_USEC=%d\nSTATUS=%s", startTimeoutExtension.Microseconds(), status))
	})
}

// notifyReady tells systemd that clients can connect. From then on it sends periodic watchdog
// heartbeats, but skips a heartbeat if the live function returns false.
func (n *systemdNotifier) notifyReady(listen string, live func() bool) {
	n.stopHeartbeat()
	n.send("READY=1\nSTATUS=serving at " + listen)
	if n.watchdogTimeout > 0 {
		n.startHeartbeat(n.watchdogTimeout, func() {
			if live() {
				n.send("WATCHDOG=1")
			}
		})
	}
}

// notifyStopping reports that the broker is draining. Systemd then applies TimeoutStopSec instead
// of the watchdog.
func (n *systemdNotifier) notifyStopping() {
	n.stopHeartbeat()
	n.send("STOPPING=1\nSTATUS=draining")
}

// notifyFailed makes "systemctl status" show why the broker did not start.
func (n *systemdNotifier) notifyFailed(err error) {
	n.stopHeartbeat()
	n.send("STATUS=" + strings.ReplaceAll(err.Error(), "\n", " "))
}

func (n *systemdNotifier) close() { n.stopHeartbeat() }

// startHeartbeat starts a goroutine that calls the beat function immediately and then periodically,
// until stopHeartbeat is called. The period is timeout divided by heartbeatsPerSystemdTimeout.
func (n *systemdNotifier) startHeartbeat(timeout time.Duration, beat func()) {
	quit := make(chan struct{})
	var beating sync.WaitGroup
	beating.Go(func() {
		for {
			beat()
			select {
			case <-time.After(timeout / heartbeatsPerSystemdTimeout):
			case <-quit:
				return
			}
		}
	})
	n.stopHeartbeat = sync.OnceFunc(func() {
		close(quit)
		beating.Wait()
	})
}

// sendDatagram sends message to a Unix datagram socket. It connects for each message, because
// systemd may recreate the socket when it re-executes itself.
func sendDatagram(socket, message string) error {
	conn, err := net.Dial("unixgram", socket)
	if err != nil {
		return err
	}
	defer conn.Close()
	conn.SetWriteDeadline(time.Now().Add(systemdNotifyTimeout))
	_, err = conn.Write([]byte(message))
	return err
}
