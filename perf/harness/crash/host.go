package main

import (
	"context"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"

	"felix/broker"
	"felix/broker/brokertest"
	"felix/perf/load"
)

// A brokerHost runs successive broker processes on the same data directory and ports.
type brokerHost struct {
	felixdPath string
	dir        string
	args       []string // passed to every felixd
	kafkaAddr  string   // if empty, there is no Kafka listener
	readyInfo  broker.ReadyInfo
}

// config returns the configuration of the next broker. After the first start it reuses the same
// ports.
func (h *brokerHost) config(args ...string) load.ProcessConfig {
	if h.readyInfo.Listen != "" {
		args = append(args, "--listen", h.readyInfo.Listen)
		var ports []string
		for _, p := range h.readyInfo.Ports {
			ports = append(ports, strconv.Itoa(int(p)))
		}
		if len(ports) > 0 {
			args = append(args, "--listener-ports", strings.Join(ports, ","))
		}
	}
	env := brokertest.DaemonEnv()
	if h.kafkaAddr != "" {
		env = append(env, kafkaEnv(h.kafkaAddr)...)
	}
	return load.ProcessConfig{Command: []string{h.felixdPath}, Args: append(args, h.args...),
		DataDir: filepath.Join(h.dir, "data"), Env: env}
}

// maxStartAttempts limits the retries when another process takes a port between two brokers.
const maxStartAttempts = 20

// start starts felixd and returns when clients can connect.
func (h *brokerHost) start(ctx context.Context, args ...string) (b *load.Process, err error) {
	for range maxStartAttempts {
		b, err = load.StartProcess(ctx, h.config(args...))
		if err == nil {
			h.readyInfo = b.ReadyInfo
			return b, nil
		}
		if !strings.Contains(err.Error(), "in use") || h.readyInfo.Listen == "" || ctx.Err() != nil {
			break
		}
	}
	return nil, err
}

// kill terminates a broker with SIGKILL.
func kill(b *load.Process) error { return b.StopWithSignal(syscall.SIGKILL) }

// killWithStackDump terminates a broker with SIGQUIT. The returned error contains the stacks of its
// goroutines.
func killWithStackDump(b *load.Process) error { return b.StopWithSignal(syscall.SIGQUIT) }
