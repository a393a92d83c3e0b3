package route

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"

	"felix/broker/internal/base/errcode"
	"felix/fanout"
	"felix/wal/record"
)

var (
	// ErrNoLeader reports that a request timed out while its target had no leader.
	ErrNoLeader = errcode.ErrNoLeader
	// ErrUnknownMethod reports that the receiver of a call has no handler for it, as with a method of a later release.
	ErrUnknownMethod = errcode.ErrUnknownMethod
)

// The codes of a result, apart from those in package errcode. The numbers are part of the peer protocol.
const (
	codeSucceeded = 0
	codeFailed    = 1 // an error that has no code
	codeCursor    = 2 // the details are a fanout.CursorError
)

// Bulk can be embedded in the result of a Method, to send data without an encoding.
type Bulk struct {
	Payload []byte `json:"-"`
}

func (b *Bulk) payload() *[]byte { return &b.Payload }

// splitResult returns pointers to the JSON value and to the payload of the result that r points to.
func splitResult(r any) (value any, payload *[]byte) {
	switch r := r.(type) {
	case *[]byte:
		return new(struct{}), r
	case interface{ payload() *[]byte }:
		return r, r.payload()
	}
	return r, new([]byte)
}

// encodeResult returns the parts of a frame that hold the result that r points to. It does not copy the payload.
func encodeResult(r any) [][]byte {
	value, payload := splitResult(r)
	return [][]byte{record.AppendBytes([]byte{codeSucceeded}, mustEncodeJSON(value)), *payload}
}

// encodeError returns the parts of a frame that hold err.
func encodeError(err error) [][]byte {
	code := errcode.Of(err)
	if cursor, ok := errors.AsType[*fanout.CursorError](err); ok && code == 0 {
		return [][]byte{record.AppendBytes([]byte{codeCursor}, err.Error()), mustEncodeJSON(cursor)}
	}
	head := record.AppendUvarints(nil, uint64(cmp.Or(code, codeFailed)))
	return [][]byte{record.AppendBytes(head, err.Error())}
}

// parseResult reverses encodeResult and encodeError. The payload points into b.
func parseResult(b []byte, r any) error {
	f := record.NewDecoder(b)
	switch code, text := f.Uvarint(), f.Bytes(); {
	case f.Failed():
		return ErrBadFrame
	case code == codeSucceeded:
		value, payload := splitResult(r)
		*payload = f.Rest()
		return json.Unmarshal(text, value)
	case code == codeCursor:
		cursor := new(fanout.CursorError)
		if err := json.Unmarshal(f.Rest(), cursor); err != nil {
			return err
		}
		return cursor
	default:
		return &errcode.Error{Code: errcode.Code(code), Message: string(text)}
	}
}

func mustEncodeJSON(v any) []byte {
	b, err := json.Marshal(v)
	if err != nil {
		panic(fmt.Sprintf("BUG: route: encode %T as JSON: %v", v, err))
	}
	return b
}
