package wire

// The messages of this file are felix's own. Over TLS on TCP one connection is one stream in each direction, and over QUIC
// clients may ask for the same (FeatureInlineEvents); others get each subscription's events on a stream of its own.
//
// A client gets `subscribed` and the events on the stream that asked. It says deliver once it has all its answers; until
// then the broker holds the events back, so that they cannot fill the stream in front of an answer. An
// event_stream_hello stands before the events of another subscription than the last. Subscriptions end with their stream,
// so that a client opens one for each consumer.

// Goodbye is the last frame of a TCP connection that the broker closes for the reason it gives. Without it, the end that
// TLS has a message for (close_notify) stands for the end of a stream: every answer has been sent. Any other end is a
// lost connection.
type Goodbye struct {
	CloseCode uint64 // as with QUIC: 0 the broker shuts down, 1 no auth in time, 2 overloaded
	Message   string // for people
}

func (m *Goodbye) MessageType() string { return TypeGoodbye }

func (m *Goodbye) fields(f *fieldCodec) {
	num(f, "close_code", &m.CloseCode)
	f.str("message", &m.Message)
}

// Deliver asks for the events of all subscriptions of the stream, the later ones included. It is not answered.
type Deliver struct{}

func (m *Deliver) MessageType() string { return TypeDeliver }
func (m *Deliver) fields(*fieldCodec)  {}

// SubscriptionEnded says that no event of the subscription follows. What comes before the end of an event stream,
// such as subscription_lagged, comes before it.
type SubscriptionEnded struct {
	SubscriptionID uint64
}

func (m *SubscriptionEnded) MessageType() string  { return TypeSubscriptionEnded }
func (m *SubscriptionEnded) fields(f *fieldCodec) { num(f, "subscription_id", &m.SubscriptionID) }
