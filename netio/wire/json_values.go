package wire

import (
	"fmt"

	"felix/wal/record"
)

// This file encodes and decodes structured message fields: error details, enums, and enums with
// associated data.

// errorFieldRefs holds pointers to the error fields that several messages have in common.
type errorFieldRefs struct {
	code             *Code
	codeName         *string
	retry            *Retry
	hasCode          *bool
	reason           *string
	retryAfterMillis *uint64
	hasDetail        *bool
}

// encodeOrDecodeErrorFields encodes or decodes the optional "code", "retry" and "detail" fields.
// The last two are ignored if there is no code.
func (f *fieldCodec) encodeOrDecodeErrorFields(p errorFieldRefs) {
	if f.input == nil {
		f.writeErrorFields(p)
		return
	}
	var name, retry string
	f.optionalStringField("code", &name)
	if name == "" {
		return
	}
	code, known := ParseCode(name)
	*p.code = code
	*p.hasCode = true
	*p.retry = code.DefaultRetry()
	if !known {
		*p.codeName = name
	}
	f.optionalStringField("retry", &retry)
	if retry != "" {
		*p.retry = ParseRetry(retry)
	}
	if value := f.rawValue("detail", false); value != nil {
		*p.hasDetail = true
		f.readObject("detail", value, p.encodeOrDecodeDetail)
	}
}

// encodeOrDecodeDetail encodes or decodes the fields of the nested "detail" object.
func (p errorFieldRefs) encodeOrDecodeDetail(f *fieldCodec) {
	f.optionalStringField("reason", p.reason)
	f.omitZeroUintField("retry_after_ms", p.retryAfterMillis)
}

func (f *fieldCodec) writeErrorFields(p errorFieldRefs) {
	name := *p.codeName
	if *p.code != 0 {
		name = p.code.String()
	}
	if !*p.hasCode || name == "" {
		return
	}
	f.stringField("code", &name)
	retry := p.retry.String()
	f.stringField("retry", &retry)
	if *p.hasDetail {
		f.writeKey("detail")
		f.writeObject(p.encodeOrDecodeDetail)
	}
}

// ackModeField encodes or decodes an AckMode by name. The field is omitted for AckNone.
func (f *fieldCodec) ackModeField(name string, v *AckMode) {
	if f.input == nil {
		if *v != AckNone {
			text := v.String()
			f.stringField(name, &text)
		}
		return
	}
	if text, ok := f.readString(name, false); ok {
		*v, ok = ParseAckMode(string(text))
		if !ok {
			f.fail(name, `must be "none", "per_message" or "per_batch"`)
		}
	}
}

// routingField encodes or decodes a routing algorithm by name. The field is omitted for
// RoutingModulo.
func (f *fieldCodec) routingField(name string, v *record.Routing) {
	if f.input == nil {
		if *v != record.RoutingModulo {
			text := v.String()
			f.stringField(name, &text)
		}
		return
	}
	if text, ok := f.readString(name, false); ok {
		*v, ok = record.ParseRouting(string(text))
		if !ok {
			f.fail(name, `must be "modulo" or "jump_hash"`)
		}
	}
}

// twoValueEnumField encodes or decodes, by name, a required enum field whose only values are first
// and second.
func (f *fieldCodec) twoValueEnumField[T fmt.Stringer](name string, v *T, first, second T) {
	if f.input == nil {
		text := (*v).String()
		f.stringField(name, &text)
		return
	}
	if text, ok := f.readString(name, true); ok {
		switch string(text) {
		case first.String():
			*v = first
		case second.String():
			*v = second
		default:
			f.fail(name, fmt.Sprintf("must be %q or %q", first, second))
		}
	}
}

// startPositionField encodes or decodes a start position: "latest", "earliest" or {"offset":n}. The
// field is omitted for StartDefault.
func (f *fieldCodec) startPositionField(name string, v *record.Start) {
	const want = `must be "latest", "earliest" or {"offset":n}`
	if f.input == nil {
		switch v.Kind {
		case record.StartLatest, record.StartEarliest:
			text := "latest"
			if v.Kind == record.StartEarliest {
				text = "earliest"
			}
			f.stringField(name, &text)
		case record.StartOffset:
			f.writeKey(name)
			f.writeObject(func(f *fieldCodec) { f.uintField("offset", &v.Offset) })
		}
		return
	}
	value := f.rawValue(name, false)
	switch {
	case value == nil:
	case value[0] == '{':
		v.Kind = record.StartOffset
		f.readObject(name, value, func(f *fieldCodec) { f.uintField("offset", &v.Offset) })
	case string(value) == `"latest"`:
		v.Kind = record.StartLatest
	case string(value) == `"earliest"`:
		v.Kind = record.StartEarliest
	default:
		f.fail(name, want)
	}
}

// cacheConditionField encodes or decodes the required condition of a cache write: "absent" or
// {"version":n}.
func (f *fieldCodec) cacheConditionField(name string, absent *bool, version *record.Offset) {
	if f.input == nil {
		if *absent {
			text := "absent"
			f.stringField(name, &text)
			return
		}
		f.writeKey(name)
		f.writeObject(func(f *fieldCodec) { f.uintField("version", version) })
		return
	}
	switch value := f.rawValue(name, true); {
	case value == nil:
	case value[0] == '{':
		f.readObject(name, value, func(f *fieldCodec) { f.uintField("version", version) })
	case string(value) == `"absent"`:
		*absent = true
	default:
		f.fail(name, `must be "absent" or {"version":n}`)
	}
}

// refusalReasonField encodes or decodes a required RefusalReason. A kind without data is a string,
// such as "unknown_producer". A kind with data is an object, such as
// {"sequence_gap":{"expected":4}}.
func (f *fieldCodec) refusalReasonField(name string, v *RefusalReason) {
	if f.input == nil {
		f.writeKey(name)
		kind := v.Kind.String()
		if data := v.dataCodec(); data != nil {
			f.writeObject(func(f *fieldCodec) {
				f.writeKey(kind)
				f.writeObject(data)
			})
			return
		}
		if v.Kind == 0 || int(v.Kind) >= len(refusalNames) {
			panic(fmt.Sprintf("BUG: wire: PublishRefused with unknown reason %d", v.Kind))
		}
		f.output = appendJSONString(f.output, kind)
		return
	}
	value := f.rawValue(name, true)
	if value == nil {
		return
	}
	if value[0] != '{' {
		text, ok := f.readString(name, true)
		if !ok {
			return
		}
		v.Kind = parseRefusalKind(text)
		if v.Kind == 0 || v.dataCodec() != nil {
			f.fail(name, "is not a known reason")
		}
		return
	}
	f.readObject(name, value, func(f *fieldCodec) {
		if f.input.memberCount != 1 {
			f.errorText = "must have exactly one field, named after the reason"
			return
		}
		m := f.input.members[0]
		v.Kind = parseRefusalKind(m.name)
		data := v.dataCodec()
		if data == nil || m.value[0] != '{' {
			f.errorText = "not a known reason"
			return
		}
		f.readObject(string(m.name), m.value, data)
	})
}

// dataCodec returns a function that encodes or decodes the data of v.Kind, or nil if that kind has
// no data.
func (v *RefusalReason) dataCodec() func(*fieldCodec) {
	switch v.Kind {
	case RefusalSequenceGap:
		return func(f *fieldCodec) { f.uintField("expected", &v.ExpectedSequence) }
	case RefusalOffsetMismatch:
		return func(f *fieldCodec) { f.uintField("tail", &v.Tail) }
	case RefusalNotLeader:
		return func(f *fieldCodec) {
			f.stringField("node_id", &v.NodeID)
			f.optionalStringField("addr", &v.Addr)
		}
	}
	return nil
}

// parseRefusalKind returns the kind with the given JSON name, or 0 if the name is unknown.
func parseRefusalKind(name []byte) RefusalKind {
	for k := RefusalSequenceGap; int(k) < len(refusalNames); k++ {
		if refusalNames[k] == string(name) {
			return k
		}
	}
	return 0
}
