package flx

import (
	"time"

	"felix/netio"
	"felix/netio/wire"
)

// heartbeatInterval returns the interval that a client requests, and whether it requests one.
func heartbeatInterval(auth *wire.Auth) (time.Duration, bool) {
	requested := auth.HasHeartbeatMillis && auth.ClientFeatures.Has(wire.FeatureHeartbeat)
	return time.Duration(auth.HeartbeatMillis) * time.Millisecond, requested
}

// checkHeartbeat rejects a heartbeat interval that is out of range.
func checkHeartbeat(auth *wire.Auth) *rejection {
	interval, requested := heartbeatInterval(auth)
	if !requested || interval >= wire.MinHeartbeatInterval && interval <= wire.MaxHeartbeatInterval {
		return nil
	}
	return rejectf(wire.CodeInvalidRequest, "heartbeat_ms is %d; it must be %d to %d", auth.HeartbeatMillis,
		wire.MinHeartbeatInterval.Milliseconds(), wire.MaxHeartbeatInterval.Milliseconds())
}

// startHeartbeats starts heartbeats in both directions if the client has requested them.
func (a *authenticator) startHeartbeats(auth *wire.Auth) {
	interval, requested := heartbeatInterval(auth)
	transport, needed := a.stream.conn.transport.Transport.(netio.Heartbeater)
	if !requested || !needed {
		return
	}
	a.stream.reader.expectsHeartbeats = true
	transport.SendHeartbeats(interval, wire.AppendHeartbeat(nil))
	transport.ExpectHeartbeats(interval, wire.MaxMissedHeartbeats)
}
