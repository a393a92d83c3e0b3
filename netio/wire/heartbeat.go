package wire

import "time"

// A heartbeat is a frame with no flags and no payload (FeatureHeartbeat). It has no response, and
// may be sent between any two frames of a TCP connection after Auth and AuthOK.
const (
	// MaxMissedHeartbeats is the number of heartbeat intervals that either side waits for input
	// before it closes the connection.
	MaxMissedHeartbeats = 4

	// MinHeartbeatInterval and MaxHeartbeatInterval limit Auth.HeartbeatMillis. A broker rejects
	// other values.
	MinHeartbeatInterval = 250 * time.Millisecond
	MaxHeartbeatInterval = 15 * time.Minute
)

// IsHeartbeat reports whether h is the header of a heartbeat frame.
func (h Header) IsHeartbeat() bool { return h == Header{} }

// AppendHeartbeat appends a heartbeat frame to dst.
func AppendHeartbeat(dst []byte) []byte { return AppendHeader(dst, Header{}) }
