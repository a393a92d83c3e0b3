package flx

import (
	"bytes"
	"crypto/aes"
	"crypto/cipher"
	"crypto/hkdf"
	"crypto/sha256"
	"crypto/tls"
	"encoding/binary"
	"encoding/hex"
	"io"
	"net"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"felix/core"
	"felix/fanout"
	"felix/netio/wire"
)

// A withholdingConn sends only the first half of a write while withholds is set.
type withholdingConn struct {
	net.Conn
	withholds bool
	withheld  []byte
}

func (c *withholdingConn) Write(b []byte) (int, error) {
	if !c.withholds {
		return c.Conn.Write(b)
	}
	c.withheld = append(c.withheld, b[len(b)/2:]...)
	_, err := c.Conn.Write(b[:len(b)/2])
	return len(b), err
}

// countStreamsReadByLoop returns the number of client streams that core 0 has read itself.
func (f *fixture) countStreamsReadByLoop() int {
	streams, result := f.server.authenticatedStreams(), make(chan int)
	f.server.coreGroup.Loop(0).PostOffCore(core.Func(func(*core.Loop) {
		count := 0
		for _, st := range streams {
			if st.writer.isReadByLoop {
				count++
			}
		}
		result <- count
	}))
	return <-result
}

func TestHalfATLSRecordDoesNotBlockTheLoop(t *testing.T) {
	for _, pinned := range []bool{false, true} {
		f := startServer(t, fixtureOptions{cores: 1, pinned: pinned})
		f.tcp = true
		raw, err := net.Dial("tcp", f.listener.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		defer raw.Close()
		socket := &withholdingConn{Conn: raw}
		secure := tls.Client(socket, &tls.Config{RootCAs: f.roots, ServerName: "localhost"})
		stalled := &testStream{t: t, s: secure, p: f.connect()}
		stalled.send(authMessage())
		stalled.readMessage()
		other := f.connect().openAuthenticated()
		publish := func(k *testStream) {
			k.publish(batch(1, "updates", "", "x"))
			k.readAck()
		}
		waitFor(t, "the loop to read both streams", func() bool {
			publish(stalled)
			publish(other)
			return f.countStreamsReadByLoop() == 2
		})

		socket.withholds = true
		stalled.publish(batch(2, "updates", "", "late"))
		for range 20 {
			publish(other)
		}
		if _, err := raw.Write(socket.withheld); err != nil {
			t.Fatal(err)
		}
		if ack := stalled.readAck(); ack.RequestID != 2 {
			t.Errorf("pinned is %v: got %+v, want the ack of the delayed publish", pinned, ack)
		}
	}
}

// The content types of TLS records (RFC 8446, section 5.1).
const tlsAlert, tlsHandshake, tlsApplicationData = 21, 22, 23

// A recordWriter is a TLS 1.3 client that encrypts its own records, because crypto/tls cannot send key
// updates or arbitrary alerts.
type recordWriter struct {
	*tls.Conn // only for reading
	raw       *net.TCPConn
	t         *testing.T
	secret    []byte
	aead      cipher.AEAD
	iv        []byte
	sequence  uint64
	unsent    []byte
}

// expand is HKDF-Expand-Label of RFC 8446, section 7.1, with an empty context.
func (w *recordWriter) expand(label string, length byte) []byte {
	info := append([]byte{0, length, byte(len("tls13 " + label))}, "tls13 "+label+"\x00"...)
	key, err := hkdf.Expand(sha256.New, w.secret, string(info), int(length))
	if err != nil {
		w.t.Fatal(err)
	}
	return key
}

func (w *recordWriter) setSecret(secret []byte) {
	w.secret = secret
	block, _ := aes.NewCipher(w.expand("key", 16)) // the key size is valid
	w.aead, _ = cipher.NewGCM(block)
	w.iv = w.expand("iv", 12)
	w.sequence = 0
}

// addRecord encrypts a record, which the next Write sends.
func (w *recordWriter) addRecord(contentType byte, content ...byte) {
	plaintext := append(bytes.Clone(content), contentType)
	header := binary.BigEndian.AppendUint16([]byte{tlsApplicationData, 3, 3}, uint16(len(plaintext)+w.aead.Overhead()))
	nonce := bytes.Clone(w.iv)
	binary.BigEndian.PutUint64(nonce[4:], binary.BigEndian.Uint64(nonce[4:])^w.sequence)
	w.sequence++
	w.unsent = w.aead.Seal(append(w.unsent, header...), nonce, plaintext, header)
}

// addKeyUpdate adds a key update. If updateRequested is 1, the server must update its own key too.
func (w *recordWriter) addKeyUpdate(updateRequested byte) {
	w.addRecord(tlsHandshake, 24, 0, 0, 1, updateRequested)
	w.setSecret(w.expand("traffic upd", 32))
}

// Write sends the added records, followed by b.
func (w *recordWriter) Write(b []byte) (int, error) {
	for part := range slices.Chunk(b, 16<<10) {
		w.addRecord(tlsApplicationData, part...)
	}
	_, err := w.raw.Write(w.unsent)
	w.unsent = nil
	return len(b), err
}

// openRecordWriter returns an authenticated stream that the loop reads, and its TLS connection.
func (f *fixture) openRecordWriter() (*testStream, *recordWriter) {
	t := f.t
	t.Helper()
	raw, err := net.DialTCP("tcp", nil, net.TCPAddrFromAddrPort(f.listener.Addr()))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { raw.Close() })
	var keyLog strings.Builder
	secure := tls.Client(raw, &tls.Config{RootCAs: f.roots, ServerName: "localhost", KeyLogWriter: &keyLog})
	if err := secure.Handshake(); err != nil {
		t.Fatal(err)
	}
	if secure.ConnectionState().CipherSuite != tls.TLS_AES_128_GCM_SHA256 {
		t.Skip("the test needs AES-GCM, which TLS chooses only if the CPU accelerates it")
	}
	secret, err := hex.DecodeString(regexp.MustCompile(`CLIENT_TRAFFIC_SECRET_0 \w+ (\w+)`).FindStringSubmatch(keyLog.String())[1])
	if err != nil {
		t.Fatal(err)
	}
	w := &recordWriter{Conn: secure, raw: raw, t: t}
	w.setSecret(secret)
	k := &testStream{t: t, s: w, p: f.connect()}
	k.send(authMessage())
	k.readMessage()
	f.lendToLoop(k, "memory")
	return k, w
}

func startPinnedServer(t *testing.T) *fixture {
	f := startServer(t, fixtureOptions{cores: 1, pinned: true})
	f.tcp = true
	f.createStream("memory", 1, fanout.DropNew)
	return f
}

// whileLoopIsPaused calls send while core 0 is blocked, so that its next pass finds all the input.
func (f *fixture) whileLoopIsPaused(send func()) {
	paused, resume := make(chan struct{}), make(chan struct{})
	defer close(resume)
	err := f.group.Loop(0).PostOffCore(core.Func(func(*core.Loop) {
		close(paused)
		<-resume
	}))
	if err != nil {
		f.t.Fatal(err)
	}
	<-paused
	send()
}

// A peer can make the server decrypt much more than it delivers. The loop must interrupt that work for
// other connections, and must resume it without a new event.
func TestTLSOverheadDoesNotOccupyTheLoop(t *testing.T) {
	f := startPinnedServer(t)
	flooder, w := f.openRecordWriter()
	other := f.connect().openAuthenticated()
	f.lendToLoop(other, "memory")
	w.raw.SetWriteBuffer(1 << 20)
	flooder.mustPublish("memory", strings.Repeat("x", 2<<20)) // opens the receive window

	// Each byte of the frame follows ten key updates, which makes about 150 KB.
	for _, b := range wire.AppendPublish(nil, batch(2, "memory", "", strings.Repeat("x", 450))) {
		for range 10 {
			w.addKeyUpdate(0)
		}
		w.addRecord(tlsApplicationData, b)
	}
	f.whileLoopIsPaused(func() {
		flooder.writeRaw(nil)
		other.publish(batch(3, "memory", "", "x"))
	})
	if late, early := flooder.readAck(), other.readAck(); late.Failed || early.Failed || late.Offset < early.Offset {
		t.Errorf("got %+v for the flood and %+v for the other publish, which must be appended first", late, early)
	}
}

func TestLoopReadsFramesInAnyPieces(t *testing.T) {
	f := startPinnedServer(t)
	k, w := f.openRecordWriter()
	frame := wire.AppendPublish(nil, batch(2, "memory", "", "payload"))
	for split := range frame {
		k.writeRaw(frame[:split])
		f.onLoop(0, func(*core.Loop) {}) // a pass reads the first part
		w.addKeyUpdate(byte(split % 2))
		k.writeRaw(frame[split:])
		k.mustReadAck(2)
	}
	for _, size := range []int{4 << 10, 16 << 10, 64 << 10, 256 << 10, 1 << 20} {
		large := wire.AppendPublish(nil, batch(3, "memory", "", strings.Repeat("x", size)))
		k.writeRaw(slices.Concat(frame, large, frame))
		for _, requestID := range []uint64{2, 3, 2} {
			k.mustReadAck(requestID)
		}
	}
}

// Each connection ends while the loop reads it, and the next connection reuses its descriptor and slot.
func TestConnectionEndsWhileTheLoopReadsIt(t *testing.T) {
	f := startPinnedServer(t)
	other := f.connect().openAuthenticated()
	f.lendToLoop(other, "memory")
	sendRecord := func(contentType byte, content ...byte) func(*recordWriter) {
		return func(w *recordWriter) {
			w.addRecord(contentType, content...)
			w.Write(nil)
		}
	}
	for name, end := range map[string]func(*recordWriter){
		"reset":                     func(w *recordWriter) { w.raw.SetLinger(0); w.raw.Close() },
		"FIN without close_notify":  func(w *recordWriter) { w.raw.CloseWrite() },
		"FIN within a record":       func(w *recordWriter) { w.raw.Write([]byte{23, 3, 3, 1}); w.raw.CloseWrite() },
		"corrupt record":            func(w *recordWriter) { w.sequence++; w.Write([]byte("x")) },
		"fatal alert":               sendRecord(tlsAlert, 2, 80),
		"unexpected handshake type": sendRecord(tlsHandshake, 20, 0, 0, 0),
	} {
		for _, unfinishedBytes := range []int{0, 5, 20 << 10} {
			k, w := f.openRecordWriter()
			frame := wire.AppendPublish(nil, batch(2, "memory", "", strings.Repeat("x", 32<<10)))
			k.writeRaw(frame[:unfinishedBytes])
			end(w)
			waitFor(t, "the connection to end after: "+name, func() bool { return len(f.server.connections()) == 1 })
			other.mustPublish("memory", "x")
		}
	}

	// The publishes before a half-close are acknowledged, even if one event announces both.
	k, w := f.openRecordWriter()
	f.whileLoopIsPaused(func() {
		k.publish(batch(2, "memory", "", "x"))
		sendRecord(tlsAlert, 1, 0)(w) // close_notify
		w.raw.CloseWrite()
	})
	k.mustReadAck(2)
}

func TestServerStopsWhileTheLoopReads(t *testing.T) {
	for _, drains := range []bool{false, true} {
		f := startPinnedServer(t)
		frame := wire.AppendPublish(nil, batch(2, "memory", "", strings.Repeat("x", 32<<10)))
		var clients sync.WaitGroup
		for _, unfinishedBytes := range []int{0, 5, 20 << 10} {
			k, w := f.openRecordWriter()
			k.writeRaw(frame[:unfinishedBytes])
			clients.Go(func() {
				defer w.raw.Close()
				w.SetReadDeadline(time.Now().Add(testTimeout))
				if _, err := io.Copy(io.Discard, w); isTimeout(err) {
					t.Errorf("drains is %v: a connection with %d unparsed bytes stayed open", drains, unfinishedBytes)
				}
			})
		}
		if drains {
			f.server.Drain(t.Context())
		}
		f.close()
		clients.Wait()
	}
}

func TestLoopAuthorizesEachCacheRequest(t *testing.T) {
	const object = " cache:t1/default/people"
	tenant := tenantWithRules("ann cache.write"+object, "ann cache.read"+object, "bob cache.write"+object)
	f := startServer(t, fixtureOptions{
		cores: 1, pinned: true, log: true, change: func(c *testConfig) { c.Sessions = tenant.Sessions },
	})
	f.tcp = true
	f.createPeopleCache(1)
	key := wire.CacheKey{CacheScope: people, Key: "k"}
	for i, principal := range []string{"ann", "bob"} {
		f.token = issueToken(t, principal, time.Now(), time.Hour)
		k := f.connect().openWithFeatures(wire.FeatureBinaryCacheRequests | wire.FeatureMultiplexedRequests)
		roundTrip := func(m wire.Message) wire.Message {
			frame, _ := wire.AppendCacheFrame(nil, m)
			k.writeRaw(frame)
			h, body, err := readFrame(k.s)
			if err == nil && h.Flags != wire.FlagCache {
				return nil // Errors are JSON.
			}
			if err == nil {
				m, _, err = wire.ParseCacheResponse(body)
			}
			if err != nil {
				t.Fatal(err)
			}
			return m
		}
		waitFor(t, "the loop to read the stream", func() bool {
			roundTrip(&wire.CachePut{CacheKey: key, Value: []byte("secret"), RequestID: 1, HasRequestID: true})
			return f.countStreamsReadByLoop() > i
		})
		got, isAllowed := roundTrip(&wire.CacheGet{CacheKey: key, RequestID: 2, HasRequestID: true}).(*wire.CacheValue)
		if isAllowed != (principal == "ann") {
			t.Fatalf("%s gets %+v", principal, got)
		}
		if isAllowed {
			deletion := &wire.CacheDeleteIf{CacheKey: key, RequestID: 3, Version: got.Version}
			if !roundTrip(deletion).(*wire.CacheConditionResult).Applied {
				t.Error("the current version was not deleted")
			}
		}
	}
}
