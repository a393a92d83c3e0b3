package tcp

import (
	"context"
	"errors"
	"fmt"
	"syscall"
	"time"
)

// ErrHeartbeatTimeout is wrapped by the error of a connection whose peer stopped sending heartbeats.
var ErrHeartbeatTimeout = errors.New("tcp: heartbeat timeout")

// IsPeerTimeout reports whether cause ended a connection because its peer had stopped responding.
func IsPeerTimeout(cause error) bool {
	return errors.Is(cause, ErrHeartbeatTimeout) || errors.Is(cause, errPeerUnresponsive) || errors.Is(cause, syscall.ETIMEDOUT)
}

// ExpectHeartbeats closes the connection with ErrHeartbeatTimeout if a Read or Peek waits for
// maxMissed consecutive intervals without receiving a byte. Time during which the caller does not
// read is not counted, so backpressure never causes a timeout. Call it at most once.
//
// It counts timer ticks and does not read the clock, so a pause of this process counts as one
// interval only. The timeout occurs between maxMissed and maxMissed+1 intervals after the last
// byte.
func (c *Conn) ExpectHeartbeats(interval time.Duration, maxMissed int) {
	reads := c.socket.readCount.Load()
	silent := 0
	c.runPeriodically(interval, func() bool {
		previous := reads
		reads = c.socket.readCount.Load()
		if reads != previous {
			silent = 0
		} else if c.socket.reading.Load() {
			silent++
		}
		if silent < maxMissed {
			return true
		}
		c.close(fmt.Errorf("%w: nothing was received from %s for %v",
			ErrHeartbeatTimeout, c.RemoteAddr(), time.Duration(maxMissed)*interval))
		return false
	})
}

// SendHeartbeats writes frame once per interval, between other writes, until the sending side is
// closed. It skips a heartbeat while another write is in progress, because the peer then either
// receives that data or is not reading. Call it at most once, and do not modify frame afterwards.
func (c *Conn) SendHeartbeats(interval time.Duration, frame []byte) {
	c.runPeriodically(interval, func() bool {
		if !c.writeMu.TryLock() {
			return true
		}
		defer c.writeMu.Unlock()
		if c.writeClosed {
			return false
		}
		// A failure does not close the connection: a slow reader may not have read the peer's last
		// frames yet. The next Read or Write reports it.
		if _, err := c.stream.Write(frame); err != nil {
			return false
		}
		_, err := c.socket.send(true)
		return err == nil
	})
}

// runPeriodically calls tick once per interval until it returns false or the connection ends. The
// calls do not overlap, and no goroutine exists between them.
func (c *Conn) runPeriodically(interval time.Duration, tick func() bool) {
	created := make(chan struct{})
	defer close(created)
	var timer *time.Timer
	timer = time.AfterFunc(interval, func() {
		<-created
		if c.ctx.Err() == nil && tick() {
			timer.Reset(interval)
		}
	})
	context.AfterFunc(c.ctx, func() { timer.Stop() })
}
