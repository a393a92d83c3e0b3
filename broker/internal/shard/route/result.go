package route

import (
	"encoding/json"
	"errors"
	"fmt"

	"felix/broker/internal/base/model"
	"felix/fanout"
	"felix/wal/record"
)

// ErrNoLeader reports that a request timed out while its target had no leader.
var ErrNoLeader = errors.New("no leader: the shard's lane has no quorum or is holding an election; " +
	"run `felix cluster status` to see which brokers are unreachable")

var (
	// errNotConnected means that the request was not sent, so the caller may look for the leader again.
	errNotConnected error = &remoteError{"not connected", model.ErrNotLeader}
	// errNoResponse means that the request may or may not have been executed.
	errNoResponse = errors.New("no response")
)

// The codes of a result. The numbers are part of the peer protocol. An error that describes the responding
// node, such as its full disk or its shutdown, has codeFailed, so that the caller cannot take it for its own.
const (
	codeSucceeded = 0
	codeFailed    = 1
	codeCursor    = 2 // the details are a fanout.CursorError
	codeNotLeader = 3
	codeNoLeader  = 4
	codeDeleted   = 5

	codeTierUnavailable = 6
	codeTierLost        = 7
)

// codedErrors lists the errors that errors.Is also finds on the calling node.
var codedErrors = [...]error{
	codeNotLeader: model.ErrNotLeader,
	codeNoLeader:  ErrNoLeader,
	codeDeleted:   fanout.ErrDeleted,

	codeTierUnavailable: model.ErrTierUnavailable,
	codeTierLost:        model.ErrTierLost,
}

// A remoteError is an error of another node. Its message is only for people.
type remoteError struct {
	message string
	cause   error // an element of codedErrors; may be nil
}

func (e *remoteError) Error() string { return e.message }
func (e *remoteError) Unwrap() error { return e.cause }

// EncodeResult returns the parts of a frame that hold err, or else a JSON value and a binary payload.
// It does not copy the payload.
func EncodeResult(value any, payload []byte, err error) [][]byte {
	if err == nil {
		return [][]byte{record.AppendBytes([]byte{codeSucceeded}, mustEncodeJSON(value)), payload}
	}
	head := record.AppendBytes([]byte{codeFailed}, err.Error())
	for code, cause := range codedErrors {
		if errors.Is(err, cause) {
			head[0] = byte(code)
			return [][]byte{head}
		}
	}
	if cursor, ok := errors.AsType[*fanout.CursorError](err); ok {
		head[0] = codeCursor
		return [][]byte{head, mustEncodeJSON(cursor)}
	}
	return [][]byte{head}
}

// ParseResult reverses EncodeResult. It decodes the JSON into value, which may be nil. The payload points into b.
func ParseResult(b []byte, value any) (payload []byte, err error) {
	f := record.NewDecoder(b)
	switch code, text := f.Uvarint(), f.Bytes(); {
	case f.Failed():
		return nil, ErrBadFrame
	case code == codeSucceeded:
		return f.Rest(), json.Unmarshal(text, &value)
	case code == codeCursor:
		cursor := new(fanout.CursorError)
		if err := json.Unmarshal(f.Rest(), cursor); err != nil {
			return nil, err
		}
		return nil, cursor
	case code < uint64(len(codedErrors)):
		return nil, &remoteError{string(text), codedErrors[code]}
	default: // a code of a later version
		return nil, errors.New(string(text))
	}
}

func mustEncodeJSON(v any) []byte {
	b, err := json.Marshal(v)
	if err != nil {
		panic(fmt.Sprintf("BUG: route: encode %T as JSON: %v", v, err))
	}
	return b
}
