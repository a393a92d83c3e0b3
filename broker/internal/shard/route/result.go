package route

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"

	"felix/broker/internal/base/errcode"
	"felix/broker/internal/base/model"
	"felix/fanout"
	"felix/wal/record"
)

var (
	// ErrNoLeader reports that a request timed out while its target had no leader.
	ErrNoLeader = errcode.ErrNoLeader
	// ErrUnknownMethod reports that a call has failed because the other node has an earlier build.
	ErrUnknownMethod = errcode.ErrUnknownMethod

	// errNotConnected means that the request was not sent, so the caller may look for the leader again.
	errNotConnected error = &remoteError{Code: errcode.Of[errcode.Result](model.ErrNotLeader), Message: "not connected"}
	// errNoResponse means that the request may or may not have been executed.
	errNoResponse = errors.New("no response")
)

// The codes of a result, apart from those in package errcode. The numbers are part of the peer protocol.
const (
	codeSucceeded = 0
	codeFailed    = 1 // an error that has no code
	codeCursor    = 2 // the details are a fanout.CursorError
)

type remoteError = errcode.Error[errcode.Result]

// EncodeResult returns the parts of a frame that hold err, or else a JSON value and a binary payload.
// It does not copy the payload.
func EncodeResult(value any, payload []byte, err error) [][]byte {
	if err == nil {
		return [][]byte{record.AppendBytes([]byte{codeSucceeded}, mustEncodeJSON(value)), payload}
	}
	code := errcode.Of[errcode.Result](err)
	if cursor, ok := errors.AsType[*fanout.CursorError](err); ok && code == 0 {
		return [][]byte{record.AppendBytes([]byte{codeCursor}, err.Error()), mustEncodeJSON(cursor)}
	}
	head := record.AppendUvarints(nil, uint64(cmp.Or(code, codeFailed)))
	return [][]byte{record.AppendBytes(head, err.Error())}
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
	default:
		return nil, &remoteError{Code: errcode.Result(code), Message: string(text)}
	}
}

func mustEncodeJSON(v any) []byte {
	b, err := json.Marshal(v)
	if err != nil {
		panic(fmt.Sprintf("BUG: route: encode %T as JSON: %v", v, err))
	}
	return b
}
