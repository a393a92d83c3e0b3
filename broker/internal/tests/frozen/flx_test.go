package frozen

import (
	"crypto/tls"
	"encoding/binary"
	"fmt"
	"io"
	"strings"
	"time"

	"felix/netio/memnet"
	"felix/netio/tcp"
)

// sendMessage sends an FLX1 message that the Go client does not send, for the first shard of a
// stream. fields is JSON text without braces. The shard's leader must respond with the text want.
func (s *tenant) sendMessage(stream, fields, want string) {
	s.t.Helper()
	var responses []string
	for _, b := range s.brokers {
		conn, err := tcp.Dial(s.ctx, memnet.For(s.t), b.Addr().String(),
			&tls.Config{InsecureSkipVerify: true, NextProtos: []string{"felix/1"}})
		s.must(err)
		defer conn.Close()
		s.must(conn.SetReadDeadline(time.Now().Add(time.Minute)))
		s.roundTrip(conn, fmt.Sprintf(`{"type": "auth", "tenant_id": %q, "token": %q,
			"client_flags": 6143, "client_features": 2048}`, s.name, s.Secrets["admin"]))
		response := s.roundTrip(conn, fmt.Sprintf(`{%s, "tenant_id": %q, "namespace": "default",
			"stream": %q, "shard": 0, "request_id": 1}`, fields, s.name, stream))
		if strings.Contains(response, want) {
			return
		}
		responses = append(responses, response)
	}
	s.t.Errorf("the responses to %s are %q, want %s", fields, responses, want)
}

func (s *tenant) roundTrip(conn io.ReadWriter, message string) string {
	header := binary.BigEndian.AppendUint32([]byte("FLX1\x00\x01\x00\x00"), uint32(len(message)))
	s.must(errorOf(conn.Write(append(header, message...))))
	s.must(errorOf(io.ReadFull(conn, header)))
	response := make([]byte, binary.BigEndian.Uint32(header[8:]))
	s.must(errorOf(io.ReadFull(conn, response)))
	return string(response)
}

// writePolledLease leases a record as the Python and Rust clients do.
func writePolledLease(s *tenant) {
	s.publishKeys("polled", "ab")
	s.sendMessage("polled", fmt.Sprintf(`"type": "group_poll", "group": "poller", "max_records": 1,
		"wait_ms": 1000, "visibility_ms": %d`, betweenRounds.Milliseconds()), `"attempts":1`)
}

func checkPolledLease(s *tenant) { s.wantJobs("polled", "poller", byRound(s, "1/1", "0/2")) }

func writeNativeProducer(s *tenant) {
	s.publishKeys("sequenced", "a")
	s.publishSequences(2)
}

func checkNativeProducer(s *tenant) { s.publishSequences(3 + s.round) }

// publishSequences sends the first batches of an idempotent producer. Each must be stored only once.
func (s *tenant) publishSequences(count int) {
	for sequence := range count {
		s.sendMessage("sequenced", fmt.Sprintf(`"type": "publish_idempotent", "payloads": ["aGVsbG8="],
			"producer_id": 12345, "sequence": %d`, sequence), `"publish_ok"`)
	}
	_, stored := s.readStream("sequenced")
	s.equal("records after repeated batches", stored, 1+count)
}
