package requestfuzz

import (
	"math"
	"reflect"
	"strings"

	"felix/netio/wire"
	"felix/wal/record"
)

// fill sets every field below v, which has the given name.
func (g *generator) fill(v reflect.Value, name string) {
	switch v.Kind() {
	case reflect.Struct:
		g.fillStruct(v)
	case reflect.Bool:
		v.SetBool(g.flag(name))
	case reflect.String:
		v.SetString(g.text(name, kindOfText(name)))
	case reflect.Uint8: // an enumeration, for which the encoder accepts only known values
		v.SetUint(uint64(validValue(g, name, 1) + g.pick(name, switchField, 2)))
	case reflect.Uint16, reflect.Uint32, reflect.Uint64:
		v.SetUint(g.number(name))
	case reflect.Int64:
		v.SetInt(int64(g.number(name)))
	case reflect.Slice:
		g.fillSlice(v, name)
	default:
		panic("the fuzzer cannot generate field " + name + " of type " + v.Type().String())
	}
}

func kindOfText(name string) fieldKind {
	for _, word := range []string{"key", "prefix", "value", "payload", "event", "token", "message", "find"} {
		if strings.Contains(strings.ToLower(name), word) {
			return dataField
		}
	}
	return nameField
}

func (g *generator) fillStruct(v reflect.Value) {
	count := v.FieldByName("Count")
	for i := range v.NumField() {
		name := v.Type().Field(i).Name
		isRecords := count.IsValid() && (name == "Count" || name == "Records")
		if name != "Type" && v.Field(i).Type() != reflect.TypeFor[wire.Flags]() && !isRecords {
			g.fill(v.Field(i), name)
		}
	}
	if count.IsValid() {
		attributes := v.FieldByName("HasAttributes")
		records, n := g.records(attributes.IsValid() && attributes.Bool() || v.Type() == reflect.TypeFor[wire.TransactBatch]())
		v.FieldByName("Records").SetBytes(records)
		count.SetUint(uint64(n))
	}
}

func (g *generator) fillSlice(v reflect.Value, name string) {
	switch {
	case name == "Body" || strings.HasSuffix(name, "JSON"):
		v.SetBytes(g.rawJSON(name))
	case v.Type().Elem().Kind() == reflect.Uint8:
		v.SetBytes([]byte(g.text(name, kindOfText(name))))
	default:
		element := reflect.New(v.Type().Elem()).Elem()
		before := g.spareBytes
		g.fill(element, name)
		// The estimate of the encoded size allows 32 bytes for each field.
		elementBytes := 2
		if element.Kind() == reflect.Struct {
			elementBytes = 32*element.NumField() + before - g.spareBytes
		} else {
			element.SetZero()
		}
		n := g.count(name, elementBytes)
		v.Set(reflect.MakeSlice(v.Type(), n, n))
		for i := range n {
			v.Index(i).Set(element)
		}
		makeKeysDistinct(v)
	}
}

// makeKeysDistinct appends the index to the key of each element of list, if the elements have a key.
func makeKeysDistinct(list reflect.Value) {
	changes, _ := list.Interface().([]wire.StateChange)
	for i := range changes {
		changes[i].Key += string(rune(0x1_0000 + i%0xF_0000))
	}
}

// An flxRequest is the part of a client stream that follows the handshake.
type flxRequest struct {
	frames []byte
	ending ending
}

// An ending is the way in which the fuzzer ends an exchange.
type ending int

const (
	// finishAtOnce closes the sending side after the request, and reads until the broker has finished.
	finishAtOnce ending = iota
	// finishWhenIdle is like finishAtOnce, but first lets the broker push records until it is idle.
	finishWhenIdle
	// abortWhenIdle closes the connection once the broker is idle. A subscription has no other end.
	abortWhenIdle
)

// streamFor returns the stream that a valid message of the given type names.
func streamFor(messageType string) string {
	switch {
	case messageType == wire.TypeStreamCreate || messageType == wire.TypeStreamDelete || messageType == wire.TypeStreamGrow:
		return newName
	case messageType == wire.TypeCommit, messageType == wire.TypeTransact, strings.HasPrefix(messageType, wire.TypePublish):
		return writeStreamName
	}
	return streamName
}

// messageTarget returns the target for the JSON message at the given index of wire.EmptyMessages.
func messageTarget(index int) target {
	messageType := wire.EmptyMessages()[index].MessageType()
	return target{name: messageType, buildFLX: func(g *generator) flxRequest {
		g.overrides = map[string]any{"Stream": streamFor(messageType), "ProducerID": g.serialNumber}
		if strings.HasPrefix(messageType, wire.TypeStreamList) {
			g.overrides["Pattern"], g.overrides["After"] = "*", ""
		}
		if messageType == wire.TypeGroupConsume {
			g.overrides["Shards"] = "" // a string here, and a number in other messages
		}
		if messageType == wire.TypeTransact {
			g.overrides["Sequence"], g.overrides["Shards"] = 1, 0
		}
		if strings.HasPrefix(messageType, "named_") {
			g.overrides["Subscriber"], g.overrides["Cursor"] = wire.MinSubscriberID, ""
		}
		m := wire.EmptyMessages()[index]
		g.fill(reflect.ValueOf(m).Elem(), "")
		if wait, ok := m.(*wire.StreamListWait); ok {
			wait.Digest |= 1 // the digest of an empty list is 0, for which the broker would wait
		}
		frame := wire.AppendMessage(nil, m)
		frame = append(frame[:len(frame)-1], `,"unknown":`...)
		frame = append(append(frame, g.rawJSON("unknown")...), '}')
		wire.PutHeader(frame, wire.Header{Length: uint32(len(frame) - wire.HeaderBytes)})
		if messageType == wire.TypeSubscribe || messageType == wire.TypeCacheWatch {
			return flxRequest{wire.AppendMessage(frame, &wire.Deliver{}), abortWhenIdle}
		}
		return flxRequest{frames: frame}
	}}
}

// frameBuilders has a builder for each kind of binary frame.
var frameBuilders = map[wire.FrameKind]func(*generator) flxRequest{
	wire.FramePublish:  buildPublish,
	wire.FrameCall:     buildCalls,
	wire.FrameConsumer: buildSettles,
	wire.FrameCache:    buildCacheRequest,
	wire.FrameAck:      func(g *generator) flxRequest { return buildBrokerFrame(g, wire.FlagPublishAck) },
	wire.FrameEvents:   func(g *generator) flxRequest { return buildBrokerFrame(g, wire.FlagEventBatchShared) },
}

// truncate16 limits fields to the length that a 16-bit prefix can express.
func truncate16(fields ...*[]byte) {
	for _, f := range fields {
		*f = (*f)[:min(len(*f), math.MaxUint16)]
	}
}

func buildPublish(g *generator) flxRequest {
	var p wire.Publish
	g.overrides = map[string]any{"Stream": writeStreamName, "Idempotent": false, "ProducerID": g.serialNumber}
	if !g.flag("Durable") {
		g.overrides["Stream"] = memoryStreamName
	}
	if g.flag("Acked") {
		p.Flags |= wire.FlagPublishAcked
	}
	if g.flag("Idempotent") {
		p.Flags |= wire.FlagPublishAcked | wire.FlagPublishIdempotent
	}
	if g.flag("Keyed") {
		p.Flags |= wire.FlagPublishKeyed
	}
	if g.flag("Sharded") {
		p.Flags |= wire.FlagPublishShard
	}
	g.fill(reflect.ValueOf(&p).Elem(), "")
	truncate16(&p.Key, &p.Tenant, &p.Namespace, &p.Stream)
	return flxRequest{frames: wire.AppendPublish(nil, &p)}
}

// buildCalls registers the client as a responder, and then sends a call frame of any kind. A request
// is therefore relayed to the client itself.
func buildCalls(g *generator) flxRequest {
	serve := wire.Call{
		Kind: wire.CallServe, ID: 2, Limit: uint32(g.number("MaxCalls")),
		Tenant: []byte(dataTenant), Namespace: []byte(namespace), Stream: []byte(streamName),
	}
	var c wire.Call
	g.fill(reflect.ValueOf(&c).Elem(), "")
	c.Kind = wire.CallRequest + wire.CallKind(g.pick("CallKind", switchField, int(wire.CallServe)))
	if g.flag("ValidHeaders") { // the generated text becomes the value of a header, unless it is too long
		c.Headers, _ = record.AddHeader(nil, "h", string(c.Headers))
	}
	truncate16((*[]byte)(&c.Headers))
	truncate16(&c.Tenant, &c.Namespace, &c.Stream, &c.Reason)
	return flxRequest{frames: wire.AppendCall(wire.AppendCall(nil, &serve), &c)}
}

// buildSettles starts a consumer, and then sends a settle frame with consecutive ranges.
func buildSettles(g *generator) flxRequest {
	frames := wire.AppendMessage(nil, &wire.GroupConsume{
		Scope: wire.Scope{TenantID: dataTenant, Namespace: namespace, Stream: streamName},
		Group: groupName, MaxRecords: g.number("MaxRecords"), VisibilityMillis: 1000,
	})
	frames = wire.AppendSettles(frames, 0, nil)
	var settle wire.Settle
	g.fill(reflect.ValueOf(&settle).Elem(), "")
	settle.Op = wire.SettleAck + wire.SettleOp(g.pick("SettleOp", switchField, int(wire.SettleClose)))
	settles := make([]wire.Settle, g.count("Settles", wire.SettleFrameBodyBytes(1)-wire.SettleFrameBodyBytes(0)))
	for i := range settles {
		settles[i] = settle
		settle.From += record.Offset(settle.RecordCount)
	}
	return flxRequest{wire.AppendSettles(frames, g.number("Finished"), settles), finishWhenIdle}
}

// buildCacheRequest builds a binary cache request of any kind. A request that has no binary form is
// sent as JSON, as the Go client does.
func buildCacheRequest(g *generator) flxRequest {
	messages := []wire.Message{
		&wire.CachePut{}, &wire.CacheGet{}, &wire.CachePutIf{}, &wire.CacheDeleteIf{}, &wire.CounterGet{}, &wire.CounterAdd{},
	}
	m := messages[g.pick("CacheKind", switchField, len(messages))]
	g.overrides = map[string]any{"ProducerID": g.serialNumber, "HasRequestID": true}
	g.fill(reflect.ValueOf(m).Elem(), "")
	frame, ok := wire.AppendCacheFrame(nil, m)
	if !ok {
		frame = wire.AppendMessage(nil, m)
	}
	return flxRequest{frames: frame}
}

// buildBrokerFrame builds a frame of a kind that only brokers send.
func buildBrokerFrame(g *generator, flags wire.Flags) flxRequest {
	body, _ := g.records(false)
	header := wire.AppendHeader(nil, wire.Header{Flags: flags, Length: uint32(len(body))})
	return flxRequest{frames: append(header, body...)}
}

// flxTargets returns a target for every JSON message and for every kind of binary frame. It panics
// if a kind of frame has no builder.
func flxTargets() []target {
	var targets []target
	for i := range wire.EmptyMessages() {
		targets = append(targets, messageTarget(i))
	}
	seen := map[wire.FrameKind]bool{wire.FrameInvalid: true, wire.FrameMessage: true}
	for flags := range math.MaxUint16 + 1 {
		kind := wire.Flags(flags).Kind()
		if seen[kind] {
			continue
		}
		seen[kind] = true
		if frameBuilders[kind] == nil {
			panic("frameBuilders has no entry for frame kind " + kind.String())
		}
		targets = append(targets, target{name: kind.String() + " frame", buildFLX: frameBuilders[kind]})
	}
	return targets
}
