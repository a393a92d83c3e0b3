package memnet

import (
	"bytes"
	"context"
	"io"
	"os"
	"sync"
	"syscall"
	"testing"
	"time"

	"felix/netio/udp"
)

const testDelay = 15 * time.Millisecond

func TestLinkDelaysAndLimitsTCP(t *testing.T) {
	for name, tt := range map[string]struct {
		shape Shape
		bytes int
		want  time.Duration
	}{
		"unshaped":  {Shape{}, 1e6, 0},
		"long":      {Shape{Delay: testDelay}, 4e6, testDelay},
		"thin":      {Shape{BytesPerSecond: 125e3}, 1e6, 8 * time.Second},
		"long, fat": {Shape{Delay: testDelay, BytesPerSecond: 100e6}, 10e6, testDelay + 100*time.Millisecond},
	} {
		Run(t, name, func(t *testing.T) {
			link := NewLink(t, tt.shape)
			start := time.Now()
			client, server := connect(t)
			CheckElapsed(t, "connected", start, 2*tt.shape.Delay)
			start = time.Now()
			data := bytes.Repeat([]byte("0123456789"), tt.bytes/10)
			go func() {
				client.Write(data)
				client.Close()
			}()
			if got, err := io.ReadAll(server); err != nil || !bytes.Equal(got, data) {
				t.Fatalf("read %d of %d bytes: %v", len(got), len(data), err)
			}
			CheckElapsed(t, "received", start, tt.want)
			if link.BytesToServer() != tt.bytes || link.BytesFromServer() != 0 {
				t.Errorf("counted %d and %d bytes", link.BytesToServer(), link.BytesFromServer())
			}
		})
	}
}

func TestConnectionsShareALink(t *testing.T) {
	Test(t, func(t *testing.T) {
		NewLink(t, Shape{BytesPerSecond: 100e3}, "127.0.0.1")
		start := time.Now()
		var readers sync.WaitGroup
		for range 2 {
			client, server := connect(t)
			write(t, server, string(make([]byte, 100e3)))
			readers.Go(func() {
				io.CopyN(io.Discard, client, 100e3)
				if got := Since(start).Round(100 * time.Millisecond); got != 2*time.Second {
					t.Errorf("received after %v, want 2s", got)
				}
			})
		}
		readers.Wait()
	})
}

func TestBlackHoleSuspendsOnlyItsServer(t *testing.T) {
	Test(t, func(t *testing.T) {
		client, server := connect(t)
		link := NewLink(t, Shape{BlackHole: true}, server.LocalAddr().String())
		otherClient, otherServer := connect(t)
		write(t, otherClient, "x")
		check(t, readError(otherServer))

		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err := For(t).DialContext(ctx, "tcp", server.LocalAddr().String())
		wantError(t, "dial", err, context.DeadlineExceeded)
		write(t, client, "x")
		server.SetReadDeadline(time.Now().Add(time.Second))
		wantError(t, "read", readError(server), os.ErrDeadlineExceeded)

		link.Set(Shape{Delay: testDelay})
		server.SetReadDeadline(time.Time{})
		check(t, readError(server))
		start := time.Now()
		client.SetLinger(0)
		client.Close()
		wantError(t, "read", readError(server), syscall.ECONNRESET)
		CheckElapsed(t, "reset", start, testDelay)
	})
}

func TestLinkDropsDatagrams(t *testing.T) {
	for name, tt := range map[string]struct {
		shape Shape
		want  int // of 10 datagrams
	}{
		"fits":       {Shape{MTU: 1028, Delay: testDelay}, 10},
		"too large":  {Shape{MTU: 1027}, 0},
		"loss":       {Shape{DropEvery: 5}, 8},
		"black hole": {Shape{BlackHole: true}, 0},
		"full queue": {Shape{BytesPerSecond: 10e3}, 3},
	} {
		Run(t, name, func(t *testing.T) {
			server, err := For(t).ListenUDP(anyPort, udp.Options{})
			check(t, err)
			client, err := For(t).DialContext(t.Context(), "udp", server.LocalAddr().String())
			check(t, err)
			link := NewLink(t, Shape{}, server.LocalAddr().String())
			link.SetEach(Shape{Delay: testDelay}, tt.shape)
			start := time.Now()
			write(t, client, "x")
			_, from, err := server.ReadFrom(nil)
			check(t, err)
			CheckElapsed(t, "received", start, testDelay)
			for range 10 {
				server.WriteTo(make([]byte, 1000), from)
			}
			client.SetReadDeadline(time.Now().Add(time.Second))
			got := 0
			for readError(client) == nil {
				got++
			}
			if got != tt.want || link.BytesFromServer() != 1000*tt.want {
				t.Errorf("received %d datagrams and %d bytes, want %d datagrams", got, link.BytesFromServer(), tt.want)
			}
		})
	}
}
