package udp_test

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"io"
	"net/netip"
	"testing"
	"time"

	"github.com/quic-go/quic-go"

	"felix/netio/memnet"
	"felix/netio/udp"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// connectInMemory returns the ends of a QUIC connection that sends packets of 1,280 bytes.
func connectInMemory(t *testing.T) (client, server *quic.Conn) {
	newTransport := func() *quic.Transport {
		socket := must(memnet.For(t).ListenUDP(netip.MustParseAddrPort("192.0.2.1:0"), udp.Options{}))
		transport := &quic.Transport{Conn: socket}
		t.Cleanup(func() { transport.Close() })
		return transport
	}
	key, template := ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize)), new(x509.Certificate)
	der := must(x509.CreateCertificate(rand.Reader, template, template, key.Public(), key))
	security := &tls.Config{
		Certificates: []tls.Certificate{{Certificate: [][]byte{der}, PrivateKey: key}},
		NextProtos:   []string{"test"}, InsecureSkipVerify: true,
	}
	config := &quic.Config{InitialPacketSize: 1280, KeepAlivePeriod: 2 * time.Second}
	listener := must(newTransport().Listen(security, config))
	client = must(newTransport().Dial(t.Context(), listener.Addr(), security, config))
	return client, must(listener.Accept(t.Context()))
}

func TestBlackHoleDetection(t *testing.T) {
	const delay, observation = 15 * time.Millisecond, 40 * time.Second
	paths := map[string]memnet.Shape{
		"lower MTU":    {Delay: delay, MTU: 1280},
		"healthy":      {Delay: delay},
		"backpressure": {Delay: delay},
		"lossy":        {Delay: delay, DropEvery: 4},
		"distant":      {Delay: 400 * time.Millisecond, DropEvery: 10},
		"thin":         {Delay: delay, BytesPerSecond: 10_000},
	}
	loads := map[string]struct {
		bytes int
		pause time.Duration
	}{
		"one packet": {1240, time.Hour},
		"one record": {4000, time.Hour},
		"sparse":     {4000, time.Second},
		"frequent":   {1500, 100 * time.Millisecond},
		"bulk":       {1 << 20, time.Hour},
	}
	for pathName, shape := range paths {
		for loadName, load := range loads {
			memnet.Run(t, pathName+", "+loadName, func(t *testing.T) {
				link := memnet.NewLink(t, memnet.Shape{Delay: shape.Delay})
				sender, receiver := connectInMemory(t)
				ctx, cancel := context.WithTimeout(t.Context(), observation)
				defer cancel()
				udp.WatchBlackHole(sender, true, cancel)
				udp.WatchBlackHole(receiver, true, func() { t.Error("the receiver reported a black hole") })
				out := must(sender.OpenUniStream())
				must(out.Write([]byte{0}))
				in := must(receiver.AcceptUniStream(ctx))
				if pathName != "backpressure" {
					go io.Copy(io.Discard, in)
				}
				memnet.Advance(time.Second)
				link.Set(shape)
				start := time.Now()
				go func() {
					for ctx.Err() == nil {
						out.Write(make([]byte, load.bytes))
						select {
						case <-time.After(load.pause):
						case <-ctx.Done():
						}
					}
				}()
				<-ctx.Done()
				isDetected := ctx.Err() == context.Canceled
				t.Logf("detected: %v after %v", isDetected, memnet.Since(start))
				if want := shape.MTU > 0; isDetected != want {
					t.Errorf("detected is %v, want %v: %+v", isDetected, want, sender.ConnectionStats())
				}
			})
		}
	}
}
