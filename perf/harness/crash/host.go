package main

import (
	"context"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"

	"felix/broker"
	"felix/perf/load"
)

// A host is a data directory and the ports of the brokers that run on it, one after the other.
type host struct {
	felixd string
	dir    string
	args   []string // of every felixd
	ready  broker.Ready
}

// config is that of the next broker. From the second one on it takes the ports of the first.
func (h *host) config(args ...string) load.ProcessConfig {
	if h.ready.Listen != "" {
		args = append(args, "--listen", h.ready.Listen)
		var ports []string
		for _, p := range h.ready.Ports {
			ports = append(ports, strconv.Itoa(int(p)))
		}
		if len(ports) > 0 {
			args = append(args, "--listener-ports", strings.Join(ports, ","))
		}
	}
	return load.ProcessConfig{Command: []string{h.felixd}, Args: append(args, h.args...),
		DataDir: filepath.Join(h.dir, "data")}
}

// startTries bounds how often a start is repeated because somebody else has taken a port between two brokers.
const startTries = 20

// start starts felixd and returns when clients can connect.
func (h *host) start(ctx context.Context, args ...string) (b *load.Process, err error) {
	for range startTries {
		b, err = load.StartProcess(ctx, h.config(args...))
		if err == nil {
			h.ready = b.Ready
			return b, nil
		}
		if !strings.Contains(err.Error(), "in use") || h.ready.Listen == "" || ctx.Err() != nil {
			break
		}
	}
	return nil, err
}

// kill ends a broker without a word.
func kill(b *load.Process) error { return b.End(syscall.SIGKILL) }

// dump ends a broker that hangs: its goroutines are then in the error.
func dump(b *load.Process) error { return b.End(syscall.SIGQUIT) }
