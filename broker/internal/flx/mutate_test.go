package flx

import (
	"encoding/hex"
	"errors"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"runtime"
	"strconv"
	"strings"
	"testing"

	"github.com/quic-go/quic-go"

	"felix/fanout"
	"felix/netio/wire"
	"felix/wal/record"
)

// mutatedFrames is how many mutated frames TestMutatedFrames sends; FELIX_MUTATED_FRAMES changes it (a million in the
// nightly run).
const mutatedFrames = 20_000

// frameSeeds returns the published test vectors, which cover every kind of frame in both
// directions.
func frameSeeds(t *testing.T) [][]byte {
	t.Helper()
	files, err := filepath.Glob("../../../netio/wire/testdata/vectors/*.hex")
	if err != nil || len(files) == 0 {
		t.Fatalf("no vectors: %v", err)
	}
	var seeds [][]byte
	for _, name := range files {
		text, err := os.ReadFile(name)
		if err != nil {
			t.Fatal(err)
		}
		b, err := hex.DecodeString(strings.TrimSpace(string(text)))
		if err != nil {
			t.Fatal(err)
		}
		seeds = append(seeds, b)
	}
	for _, m := range []wire.Message{
		subscribeTo("updates", 1, record.Start{Kind: record.StartEarliest}),
		&wire.StreamShards{Scope: wire.Scope{TenantID: "t1", Namespace: "default", Stream: "updates"}, RequestID: 4},
		&wire.ProducerInit{RequestID: 9},
	} {
		seeds = append(seeds, wire.AppendMessage(nil, m))
	}
	for kind := wire.CallRequest; kind <= wire.CallServe; kind++ {
		seeds = append(seeds, wire.AppendCall(nil, &wire.Call{Kind: kind, ID: 1, Limit: 2, Tenant: []byte("t1"),
			Namespace: []byte("default"), Stream: []byte("updates"), Payload: []byte("hello")}))
	}
	return append(seeds, wire.AppendPublish(nil, batch(7, "updates", "key", "one", "two", "three")))
}

// mutate changes 0 to 8 bytes, mostly after the magic number, so that frames pass the first check.
func mutate(r *rand.Rand, seed []byte) []byte {
	b := append([]byte(nil), seed...)
	for range r.IntN(9) {
		at := r.IntN(len(b))
		if at < 6 && r.IntN(10) > 0 {
			continue
		}
		if at >= 8 && at < 10 && r.IntN(10) > 0 {
			continue // a huge length would only make the stream wait
		}
		b[at] = byte(r.Uint32())
	}
	if r.IntN(20) == 0 {
		b = b[:r.IntN(len(b)+1)]
	}
	return b
}

func TestMutatedFrames(t *testing.T) {
	total := mutatedFrames
	if s := os.Getenv("FELIX_MUTATED_FRAMES"); s != "" {
		n, err := strconv.Atoi(s)
		if err != nil || n < 1 {
			t.Fatalf("FELIX_MUTATED_FRAMES is %q; give a number of frames", s)
		}
		total = n
	}
	if testing.Short() {
		total /= 10
	}
	f := startServer(t, fixtureOptions{auto: true})
	f.createStream("updates", 4, fanout.DropNew)
	seeds := frameSeeds(t)
	r := rand.New(rand.NewPCG(1, 2))
	d := f.dialer()
	d.connect().conn.CloseWithError(0, "") // starts the transport's long-lived goroutines
	before := runtime.NumGoroutine()

	const perStream, perConnection = 40, 2000
	for sent := 0; sent < total; {
		p := d.connect()
		go func() { // drains the event streams of accidental subscriptions
			for {
				s, err := p.conn.AcceptUniStream(t.Context())
				if err != nil {
					return
				}
				s.CancelRead(0)
			}
		}()
		for onConnection := 0; onConnection < perConnection && sent < total; {
			k := p.open()
			hello := authMessage()
			hello.ClientFeatures |= wire.FeatureRequestReply | wire.FeatureBinaryPublishShard
			b := wire.AppendMessage(nil, hello)
			for range perStream {
				b = append(b, mutate(r, seeds[r.IntN(len(seeds))])...)
			}
			k.s.Write(b)
			k.s.Close()
			// The broker must end every stream, either after an unreadable frame or after the
			// client's FIN.
			if _, err := io.Copy(io.Discard, k.s); err != nil && !isReset(err) {
				t.Fatalf("after %d frames: %v", sent, err)
			}
			sent += perStream
			onConnection += perStream
		}
		p.assertAlive()
		p.conn.CloseWithError(0, "")
	}
	waitFor(t, "the books to balance", func() bool {
		s := f.stats()
		return s.Clients == 0 && s.Streams == 0 && s.Subscriptions == 0 && s.IngressBytes == 0 && s.SlotsInUse == 0 && s.SlotsWaiting == 0
	})
	waitFor(t, "the goroutines to end", func() bool { return runtime.NumGoroutine() <= before+10 })
	s := f.stats()
	if s.MalformedFrames == 0 || s.UnknownFlags == 0 || s.Batches == 0 {
		t.Errorf("the mutations reached too little: %+v", s)
	}
}

// isReset reports whether the broker reset the stream.
func isReset(err error) bool {
	var reset *quic.StreamError
	return errors.As(err, &reset)
}
