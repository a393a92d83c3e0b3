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
	// startExtension is how much more time a start asks for, again and again. A start has no bound of its own: recovery
	// takes as long as the log is, peers come when they come, and a restart would help with neither.
	startExtension = 20 * time.Second
	// beatsPerTimeout is how often a message is sent within the time that systemd waits for it.
	beatsPerTimeout = 4
	// notifyTimeout bounds the wait for a systemd that does not read.
	notifyTimeout = 5 * time.Second
)

// A notifier tells systemd how the broker is, by the protocol of sd_notify(3). Without NOTIFY_SOCKET it does nothing.
// One goroutine calls its methods.
type notifier struct {
	send     func(message string)
	watchdog time.Duration // WatchdogSec of the unit; zero when there is none
	hush     func()        // ends the message that is being repeated, and waits for that
}

func newNotifier(environ []string, log *slog.Logger) *notifier {
	env := map[string]string{}
	for _, entry := range environ {
		name, value, _ := strings.Cut(entry, "=")
		env[name] = value
	}
	n := &notifier{send: func(string) {}, hush: func() {}}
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
		n.watchdog = time.Duration(micros) * time.Microsecond
	}
	return n
}

// starting keeps the start from timing out.
func (n *notifier) starting() {
	n.repeat(startExtension, func() {
		n.send(fmt.Sprintf("EXTEND_TIMEOUT_USEC=%d\nSTATUS=recovering the log, or waiting for peers",
			startExtension.Microseconds()))
	})
}

// ready says that clients can connect, and from then on feeds the watchdog while live reports true.
func (n *notifier) ready(listen string, live func() bool) {
	n.hush()
	n.send("READY=1\nSTATUS=serving at " + listen)
	if n.watchdog > 0 {
		n.repeat(n.watchdog, func() {
			if live() {
				n.send("WATCHDOG=1")
			}
		})
	}
}

// stopping says that the broker drains. Systemd then goes by TimeoutStopSec instead of the watchdog.
func (n *notifier) stopping() {
	n.hush()
	n.send("STOPPING=1\nSTATUS=draining")
}

func (n *notifier) close() { n.hush() }

// repeat calls beat at once, and then often enough for timeout, until hush.
func (n *notifier) repeat(timeout time.Duration, beat func()) {
	quit := make(chan struct{})
	var beating sync.WaitGroup
	beating.Go(func() {
		for {
			beat()
			select {
			case <-time.After(timeout / beatsPerTimeout):
			case <-quit:
				return
			}
		}
	})
	n.hush = sync.OnceFunc(func() {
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
