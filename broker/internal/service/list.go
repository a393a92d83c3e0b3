package service

import (
	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/broker/rbac"
	"felix/wal/record"
)

// StreamScanChunk is the number of names that a StreamScan examines in one step, which takes about 0.1 ms.
const StreamScanChunk = 256

// A StreamScan finds the streams of a namespace that match a pattern and that a client may access, in the
// order of their names. It holds no lock between its steps.
type StreamScan struct {
	session            *Session
	actions            rbac.Action // required on each stream
	namespace, pattern string
	after              string // last name examined; the client may lack the permission to see it
}

// ScanStreams authorizes and starts a scan of the names that sort after the given name. The client needs the
// required actions on some part of the namespace, and the scan omits the streams on which it lacks them.
func (s *Session) ScanStreams(
	required *rbac.Requirement, tenant, namespace, pattern, after string,
) (*StreamScan, error) {
	if err := s.AwaitReturn(); err != nil {
		return nil, err
	}
	if _, _, err := s.Grants(); err != nil {
		return nil, err
	}
	if err := s.checkTenant([]byte(tenant)); err != nil {
		return nil, err
	}
	if err := record.CheckName("namespace", namespace); err != nil {
		return nil, errorf(KindInvalid, "%v", err)
	}
	object := rbac.ObjectAt(tenant, namespace)
	if !s.Allows(*required, object) {
		return nil, s.rejectForbidden(s.Principal+" lacks "+required.Actions.String()+" on every stream of "+
			object.String()+"; an administrator can grant it (felix access grant)", required, object)
	}
	if len(pattern) > record.MaxStreamNameBytes || len(after) > record.MaxStreamNameBytes {
		return nil, errorf(KindInvalid, "the pattern has %d bytes and the start name %d; use at most %d",
			len(pattern), len(after), record.MaxStreamNameBytes)
	}
	if err := record.CheckPattern(pattern); err != nil {
		return nil, errorf(KindInvalid, "%v", err)
	}
	return &StreamScan{session: s, actions: required.Actions, namespace: namespace, pattern: pattern, after: after}, nil
}

// Next examines up to StreamScanChunk names and returns the selected streams, which may be none. more is false
// at the end of the scan. The error is that of Session.Grants.
func (sc *StreamScan) Next() (selected []*shard.Stream, more bool, err error) {
	s := sc.session
	grants, _, err := s.Grants()
	if err != nil {
		return nil, false, err
	}
	prefix := record.PatternPrefix(sc.pattern)
	chunk := s.service.catalog.Streams.WithPrefix(s.Tenant, sc.namespace, prefix, sc.after, StreamScanChunk)
	for _, stream := range chunk {
		sc.after = stream.Config.Name
		if record.MatchPattern(sc.pattern, sc.after) &&
			grants.AllowedActions(PermissionObject(stream))&sc.actions == sc.actions {
			selected = append(selected, stream)
		}
	}
	return selected, len(chunk) == StreamScanChunk, nil
}

// StreamByID returns the stream with the given ID if it is in the session's tenant and the given namespace,
// and otherwise nil. It checks no permission: the caller must authorize the request before it reveals
// anything about the stream.
func (s *Session) StreamByID(namespace string, id uint64) *shard.Stream {
	stream := s.service.catalog.LiveStreamByID(id)
	if stream == nil || stream.Config.Kind == model.KindCache {
		return nil
	}
	if stream.Config.Tenant != s.Tenant || stream.Config.Namespace != namespace {
		return nil
	}
	return stream
}

// AwaitCatalog blocks until this broker knows every change of the catalog that was acknowledged before the call.
// The error wraps catalog.ErrNoQuorum.
func (s *Session) AwaitCatalog() error {
	return s.service.catalog.RequireQuorum(s.catalogContext())
}

// StreamsChanged returns a channel that is closed when the streams of the session's tenant may have changed.
func (s *Session) StreamsChanged() <-chan struct{} {
	return s.service.catalog.StreamsChanged(s.Tenant)
}
