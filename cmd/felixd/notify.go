package main

import (
	"fmt"
	"log/slog"
	"net"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"
)

const (
	// startTimeoutExtension is how much more time a start asks for, again and again. A start has no bound of its own: recovery
	// takes as long as the log is, peers come when they come, and a restart would help with neither.
	startTimeoutExtension = 20 * time.Second
	// heartbeatsPerTimeout is how often a message is sent within the time that systemd waits for it.
	heartbeatsPerTimeout = 4
	// notifyTimeout bounds the wait for a systemd that does not read.
	notifyTimeout = 5 * time.Second
)

// A systemdNotifier tells systemd how the broker is, by the protocol of sd_notify(3). Without NOTIFY_SOCKET it does nothing.
// One goroutine calls its methods.
type systemdNotifier struct {
	send            func(message string)
	watchdogTimeout time.Duration // WatchdogSec of the unit; zero when there is none
	stopHeartbeat   func()        // ends the message that is being repeated, and waits for that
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
			log.Warn("systemd is not told how the broker is, and may end it; check NOTIFY_SOCKET", "error", err)
		}
	}
	micros, err := strconv.ParseUint(env["WATCHDOG_USEC"], 10, 48)
	if pid := env["WATCHDOG_PID"]; err == nil && (pid == "" || pid == strconv.Itoa(os.Getpid())) {
		n.watchdogTimeout = time.Duration(micros) * time.Microsecond
	}
	return n
}

// notifyStarting keeps the start from timing out.
func (n *systemdNotifier) notifyStarting() {
	n.startHeartbeat(startTimeoutExtension, func() {
		n.send(fmt.Sprintf("EXTEND_TIMEOUT_USEC=%d\nSTATUS=recovering the log, or waiting for peers",
			startTimeoutExtension.Microseconds()))
	})
}

// notifyReady says that clients can connect, and from then on feeds the watchdog while live reports true.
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

// notifyStopping says that the broker drains. Systemd then goes by TimeoutStopSec instead of the watchdog.
func (n *systemdNotifier) notifyStopping() {
	n.stopHeartbeat()
	n.send("STOPPING=1\nSTATUS=draining")
}

func (n *systemdNotifier) close() { n.stopHeartbeat() }

// startHeartbeat calls beat at once, and then often enough for timeout, until hush.
func (n *systemdNotifier) startHeartbeat(timeout time.Duration, beat func()) {
	quit := make(chan struct{})
	var beating sync.WaitGroup
	beating.Go(func() {
		for {
			beat()
			select {
			case <-time.After(timeout / heartbeatsPerTimeout):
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

// sendDatagram connects for each message, since systemd may have a new socket after it has executed itself again.
func sendDatagram(socket, message string) error {
	conn, err := net.Dial("unixgram", socket)
	if err != nil {
		return err
	}
	defer conn.Close()
	conn.SetWriteDeadline(time.Now().Add(notifyTimeout))
	_, err = conn.Write([]byte(message))
	return err
}
