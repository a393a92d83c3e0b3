package wire

// The messages in this file are felix extensions for inline events. By default, the broker opens a
// new QUIC stream for each subscription's events. Over TCP, where a connection is a single stream,
// and over QUIC with FeatureInlineEvents, it sends them on the stream that carried the Subscribe
// request.
//
// The client sends Deliver after it has received the responses to all its requests. Until then the
// broker withholds events, so that they cannot fill the stream ahead of a response. An
// EventStreamHello precedes the events whenever they belong to a different subscription than the
// previous events. Subscriptions end with their stream, so a client opens a separate stream for
// each independent reader.

// Goodbye is the last frame of a TCP connection that the broker closes, and carries the reason. A
// TLS close_notify without a Goodbye is a normal end of stream, after all responses have been sent.
// Any other termination is a lost connection.
type Goodbye struct {
	// CloseCode has the same values as the QUIC close code: 0 for shutdown, 1 for an authentication
	// timeout and 2 for overload.
	CloseCode uint64
	Message   string // human-readable reason
}

func (m *Goodbye) MessageType() string { return TypeGoodbye }

func (m *Goodbye) encodeOrDecode(f *fieldCodec) {
	f.uintField("close_code", &m.CloseCode)
	f.messageField(&m.Message)
}

// Deliver asks the broker to start sending events for all current and future subscriptions on the
// client stream. It has no response.
type Deliver struct{}

func (m *Deliver) MessageType() string        { return TypeDeliver }
func (m *Deliver) encodeOrDecode(*fieldCodec) {}

// SubscriptionEnded reports that a subscription with inline events will deliver no more events. It
// takes the place of closing a dedicated event stream, so it follows any final message such as
// SubscriptionLagged.
type SubscriptionEnded struct {
	SubscriptionID uint64
	// Cause is the error that ended a subscription to a stream. It is valid if its HasCode field is set. With
	// FeaturePatterns it replaces a separate Error, which would not identify the subscription.
	Cause Error
}

func (m *SubscriptionEnded) MessageType() string { return TypeSubscriptionEnded }
func (m *SubscriptionEnded) encodeOrDecode(f *fieldCodec) {
	f.uintField("subscription_id", &m.SubscriptionID)
	f.optionalStringField("message", &m.Cause.Message)
	m.Cause.encodeOrDecodeErrorFields(f)
}
