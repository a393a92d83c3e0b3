package service

import (
	"bytes"
	"errors"
	"fmt"

	"felix/broker/health"
	"felix/broker/internal/base/model"
	"felix/broker/internal/cache"
	"felix/broker/internal/catalog"
	"felix/broker/internal/service/auth"
	"felix/broker/internal/shard"
	"felix/broker/rbac"
	"felix/wal/record"
)

// PermissionEpoch returns a counter that changes whenever the client's permissions may have
// changed. It is safe for concurrent use and never blocks.
func (s *Session) PermissionEpoch() uint64 { return s.identity.Load().PermissionEpoch() }

// Grants returns the client's current permissions and the PermissionEpoch for which they are valid.
// The error is ErrSessionExpired or has KindRevoked. Grants is safe for concurrent use, but it may
// wait for a change of the catalog and must not be called on an event loop.
func (s *Session) Grants() (*rbac.Grants, uint64, error) {
	grants, epoch, err := s.identity.Load().Grants()
	switch {
	case err == nil:
		return grants, epoch, nil
	case errors.Is(err, auth.ErrSessionExpired):
		s.conn.OnSessionExpired()
		return nil, 0, ErrSessionExpired
	}
	return nil, 0, &Error{Kind: KindRevoked, Message: err.Error()}
}

// Authorize returns an error unless the client meets the requirement for the object. It records a
// missing permission in the audit trail.
func (s *Session) Authorize(required *rbac.Requirement, object rbac.Object) error {
	if err := s.AwaitReturn(); err != nil {
		return err
	}
	grants, _, err := s.Grants()
	if err != nil {
		return err
	}
	if err := grants.Authorize(*required, object); err != nil {
		return s.rejectForbidden(err.Error(), new(grants.Unmet(*required, object)), object)
	}
	return nil
}

// Allows reports whether the client meets the requirement for the object, without auditing.
func (s *Session) Allows(required rbac.Requirement, object rbac.Object) bool {
	grants, _, err := s.Grants()
	return err == nil && grants.Authorize(required, object) == nil
}

// Reauthorize checks a long-running operation, such as a subscription, against the current
// permissions. It returns the epoch that it checked, or 0 if the session is no longer valid.
//
// An expired session is not an error here: Conn.OnSessionExpired ends the whole connection, and the
// client resumes on a new one. Reauthorize is safe for concurrent use and may block as Grants does.
func (s *Session) Reauthorize(required rbac.Requirement, object rbac.Object) (epoch uint64, err error) {
	grants, epoch, err := s.Grants()
	switch {
	case err == ErrSessionExpired:
		return 0, nil
	case err != nil:
		return 0, err
	}
	if err := grants.Authorize(required, object); err != nil {
		return epoch, &Error{Kind: KindForbidden, Message: err.Error()}
	}
	return epoch, nil
}

// checkTenant rejects a request that names a tenant other than the session's, regardless of the
// client's permissions.
func (s *Session) checkTenant(tenant []byte) error {
	if string(tenant) == s.Tenant {
		return nil
	}
	message := fmt.Sprintf("the request names tenant %q, but the client authenticated for tenant %q",
		TruncateName(tenant), s.Tenant)
	return s.rejectForbidden(message, nil, "")
}

// checkNameLengths rejects overlong names before they reach the catalog, which would quote them in
// errors while it holds its lock.
func checkNameLengths[S ~string | ~[]byte](namespace, name S) error {
	length, limit := len(name), record.MaxStreamNameBytes
	if len(namespace) > record.MaxNameBytes {
		length, limit = len(namespace), record.MaxNameBytes
	}
	if length > limit {
		return errorf(KindInvalid, "invalid name %s/%s: a name has %d bytes; use at most %d",
			TruncateName(namespace), TruncateName(name), length, limit)
	}
	return nil
}

// rejectForbidden audits and counts a forbidden request, and returns its error. required is nil if no
// permission would have allowed the request.
func (s *Session) rejectForbidden(message string, required *rbac.Requirement, object rbac.Object) error {
	s.Audit(catalog.AuditEvent{Tenant: s.Tenant, Action: auditForbidden, Reason: message})
	rejection := health.AuthRejection{Client: s.ClientName, Tenant: s.Tenant, Principal: s.Principal, Reason: message}
	if required != nil {
		rejection.Action, rejection.Object = required.FormatActionAndObject(object)
		rejection.Reason = fmt.Sprintf("%s lacks %s on %s", s.Principal, rejection.Action, rejection.Object)
	}
	s.service.RecordRejection(rejection)
	if required != nil {
		if err := s.checkDenial(message); err != nil {
			return err
		}
	}
	return &Error{Kind: KindForbidden, Message: message}
}

// A Subresource narrows a stream or cache to the part that a request accesses. Nil means all of it.
type Subresource func(whole rbac.Object) rbac.Object

// GroupSubresource selects a consumer group of a stream.
func GroupSubresource(group string) Subresource {
	return func(stream rbac.Object) rbac.Object { return stream + rbac.ObjectAt(group) }
}

// KeySubresource selects one key of a cache, or all keys with a prefix.
func KeySubresource(key string, isPrefix bool) Subresource {
	return func(cache rbac.Object) rbac.Object {
		if isPrefix {
			return cache.CacheKeyPrefix(key)
		}
		return cache.CacheKey(key)
	}
}

// PermissionObject returns the permission object of a stream or cache, or of a consumer group of
// the stream.
func PermissionObject(s *shard.Stream, group ...string) rbac.Object {
	c := &s.Config
	return rbac.ObjectAt(append([]string{c.Tenant, c.Namespace, c.Name}, group...)...)
}

// A lookupCache caches the stream or cache that a session used last, so that a series of publishes
// to one stream needs only one lookup and one permission check.
type lookupCache struct {
	tenant, namespace, name []byte
	stream                  *shard.Stream
	isCache                 bool
	allowedActions          rbac.Action // actions that the client may perform on the whole object
	permissionEpoch         uint64      // permission epoch in which allowedActions was computed; 0 if not yet
}

func (r *lookupCache) matches(tenant, namespace, name []byte) bool {
	return r.stream != nil && !r.stream.Deleted() &&
		bytes.Equal(name, r.name) && bytes.Equal(namespace, r.namespace) && bytes.Equal(tenant, r.tenant)
}

// allows reports whether the cached actions meet the requirement. A false result is not final.
func (r *lookupCache) allows(required *rbac.Requirement) bool {
	return r.allowedActions&required.Actions == required.Actions || r.allowedActions&required.KafkaAction != 0
}

// set replaces the cached object and invalidates the cached permissions. It copies the names.
func (r *lookupCache) set(stream *shard.Stream, isCache bool, tenant, namespace, name []byte) {
	r.tenant = append(r.tenant[:0], tenant...)
	r.namespace = append(r.namespace[:0], namespace...)
	r.name = append(r.name[:0], name...)
	r.stream = stream
	r.isCache = isCache
	r.permissionEpoch = 0
}

// LastAuthorizedEpoch returns the value that PermissionEpoch had at the last successful Lookup or
// Resolve. A long-running operation must call Reauthorize once PermissionEpoch differs from it.
func (s *Session) LastAuthorizedEpoch() uint64 { return s.lookupCache.permissionEpoch }

// Lookup authorizes a request and returns the stream or cache that it names, or nil if there is
// none. required.ObjectKind selects between streams and caches. Lookup does not retain the names,
// and does not allocate if they are the same as in the previous call.
func (s *Session) Lookup(
	required *rbac.Requirement, part Subresource, tenant, namespace, name []byte,
) (*shard.Stream, error) {
	if err := s.AwaitReturn(); err != nil {
		return nil, err
	}
	last := &s.lookupCache
	cached := last.matches(tenant, namespace, name)
	if cached && last.allows(required) && last.permissionEpoch == s.PermissionEpoch() {
		return last.stream, nil
	}
	grants, epoch, err := s.Grants()
	if err != nil {
		return nil, err
	}
	if err := s.checkTenant(tenant); err != nil {
		return nil, err
	}
	if err := checkNameLengths(namespace, name); err != nil {
		return nil, err
	}
	whole := rbac.ObjectAt(tenant, namespace, name) // empty if a name is invalid
	object := whole
	if part != nil && whole != "" {
		object = part(whole)
	}
	if err := grants.Authorize(*required, object); err != nil {
		if whole == "" {
			return nil, errorf(KindInvalid, "invalid name %s/%s", TruncateName(namespace), TruncateName(name))
		}
		return nil, s.rejectForbidden(err.Error(), new(grants.Unmet(*required, object)), object)
	}
	isCache := required.ObjectKind == "cache"
	if !cached || last.isCache != isCache {
		found := s.service.directoryOf(isCache).Resolve(tenant, namespace, name)
		if found == nil {
			return nil, nil
		}
		last.set(found, isCache, tenant, namespace, name)
	}
	last.setActions(grants.AllowedActions(whole), epoch)
	return last.stream, nil
}

// TryLookupStream is like Lookup for a whole stream or cache, but it never blocks and audits nothing, so an event
// loop may call it. It returns nil if Lookup would have to do more than return an existing stream.
func (s *Session) TryLookupStream(required *rbac.Requirement, tenant, namespace, name []byte) *shard.Stream {
	if s.service.catalog.Freshness.IsReturning() {
		return nil
	}
	last, isCache := &s.lookupCache, required.ObjectKind == "cache"
	if !last.matches(tenant, namespace, name) || last.isCache != isCache ||
		last.permissionEpoch != s.PermissionEpoch() {
		grants, epoch := s.identity.Load().CachedGrants()
		if grants == nil || string(tenant) != s.Tenant || checkNameLengths(namespace, name) != nil {
			return nil
		}
		found := s.service.directoryOf(isCache).Resolve(tenant, namespace, name)
		if found == nil {
			return nil
		}
		last.set(found, isCache, tenant, namespace, name)
		last.setActions(grants.AllowedActions(rbac.ObjectAt(tenant, namespace, name)), epoch)
	}
	if !last.allows(required) {
		return nil
	}
	return last.stream
}

// TryGrants returns the client's permissions without blocking. It returns nil if the client has none, or if their use
// would need a wait for the catalog or a new evaluation of the rules.
func (s *Session) TryGrants() *rbac.Grants {
	grants, _ := s.identity.Load().CachedGrants()
	if grants == nil || grants.IsEmpty() || s.service.catalog.Freshness.IsReturning() {
		return nil
	}
	return grants
}

// Resolve is like Lookup, but it creates a missing stream or cache if the broker is configured to do
// so, and otherwise returns an error. Creation blocks, and its errors are those of package catalog.
func (s *Session) Resolve(
	required *rbac.Requirement, part Subresource, tenant, namespace, name []byte,
) (*shard.Stream, error) {
	found, err := s.Lookup(required, part, tenant, namespace, name)
	if found != nil || err != nil {
		return found, err
	}
	if required.AnyActionSuffices {
		// A metadata request creates the object only for a client that may use it, not just view it.
		use := *required
		use.Actions &^= rbac.NamespaceView
		use.KafkaAction = 0
		if !s.Allows(use, rbac.ObjectAt(tenant, namespace, name)) {
			return nil, NotFound(required.ObjectKind, string(tenant), string(namespace), string(name))
		}
	}
	isCache := required.ObjectKind == "cache"
	names := s.service.directoryOf(isCache)
	created, err := names.Ensure(s.catalogContext(), string(tenant), string(namespace), string(name))
	if err != nil {
		return nil, err
	}
	s.lookupCache.set(created, isCache, tenant, namespace, name)
	found, err = s.Lookup(required, part, tenant, namespace, name)
	if found != nil || err != nil {
		return found, err
	}
	return created, nil // it was deleted in the meantime, which its shards will report
}

// ResolveExisting is like Resolve for a request that must not create a stream or cache, so that a mistyped
// name is an error. With Config.AutoCreateOnRead it is the same as Resolve. If the stream is missing
// but a publish would create it, futureShards is the shard count that it would get.
func (s *Session) ResolveExisting(
	required *rbac.Requirement, part Subresource, tenant, namespace, name []byte,
) (found *shard.Stream, futureShards uint32, err error) {
	if s.service.config.AutoCreateOnRead {
		found, err = s.Resolve(required, part, tenant, namespace, name)
		return found, 0, err
	}
	found, err = s.Lookup(required, part, tenant, namespace, name)
	if found != nil || err != nil {
		return found, 0, err
	}
	kind := "stream"
	isCache := required.ObjectKind == "cache"
	if isCache {
		kind = "cache"
	}
	found, futureShards, err = s.service.directoryOf(isCache).Preview(s.catalogContext(),
		string(tenant), string(namespace), string(name))
	_, atLimit := errors.AsType[*catalog.LimitError](err)
	if err != nil && !atLimit {
		return nil, 0, err
	}
	if found == nil {
		return nil, futureShards, NotFound(kind, string(tenant), string(namespace), string(name))
	}
	// Look the stream up again to record the epoch that LastAuthorizedEpoch returns.
	s.lookupCache.set(found, isCache, tenant, namespace, name)
	_, err = s.Lookup(required, part, tenant, namespace, name)
	if err != nil {
		return nil, 0, err
	}
	return found, 0, nil
}

// LookupAnyTenant returns a stream or cache of any tenant, or nil if it does not exist. The client
// must have the required permission for the whole cluster. Before it returns nil, it calls AwaitCatalog.
func (s *Session) LookupAnyTenant(
	required *rbac.Requirement, isCache bool, tenant, namespace, name string,
) (*shard.Stream, error) {
	if err := s.Authorize(required, rbac.ClusterObject); err != nil {
		return nil, err
	}
	resolve := func() *shard.Stream {
		return s.service.directoryOf(isCache).Resolve([]byte(tenant), []byte(namespace), []byte(name))
	}
	if found := resolve(); found != nil {
		return found, nil
	}
	if err := s.AwaitCatalog(); err != nil {
		return nil, err
	}
	return resolve(), nil
}

// CreateStream authorizes and creates a stream, with its tenant and namespace if they are missing.
// It blocks until the catalog has stored the change.
func (s *Session) CreateStream(required *rbac.Requirement, config model.StreamConfig) error {
	if err := s.authorizeStreamChange(required, config.Tenant, config.Namespace, config.Name); err != nil {
		return err
	}
	return s.service.catalog.CreateStreamWithParents(s.catalogContext(), config)
}

// DeleteStream authorizes and deletes a stream. It blocks until the catalog has stored the change.
func (s *Session) DeleteStream(required *rbac.Requirement, tenant, namespace, name string) error {
	if err := s.authorizeStreamChange(required, tenant, namespace, name); err != nil {
		return err
	}
	return s.service.catalog.Streams.Delete(s.catalogContext(), tenant, namespace, name)
}

func (s *Session) authorizeStreamChange(required *rbac.Requirement, tenant, namespace, name string) error {
	if err := s.Authorize(required, rbac.ObjectAt(tenant, namespace, name)); err != nil {
		return err
	}
	if err := s.checkTenant([]byte(tenant)); err != nil {
		return err
	}
	if err := checkNameLengths(namespace, name); err != nil {
		return err
	}
	if !s.service.catalog.StreamDefaults().AutoCreate {
		return errorf(KindForbidden,
			"clients may not create or delete streams because auto_create is off; use the admin listener")
	}
	return nil
}

// forwardedCacheActions holds the permission that each forwarded cache operation requires.
var forwardedCacheActions = [...]rbac.Action{
	cache.GetValue:      rbac.CacheRead,
	cache.GetCounter:    rbac.CacheRead,
	cache.PutValue:      rbac.CacheWrite,
	cache.DeleteValue:   rbac.CacheWrite,
	cache.AddCounter:    rbac.CacheRead | rbac.CacheWrite,
	cache.DeleteCounter: rbac.CacheRead | rbac.CacheWrite,
	cache.ListCounters:  rbac.CacheRead,
}

// AuthorizeForwarded reports whether the client with the encoded identity may make a request that
// another broker has forwarded to this one.
func (s *Service) AuthorizeForwarded(identity []byte, target *shard.Stream, access model.Access) bool {
	grants, err := s.config.Sessions.GrantsOfForwardedIdentity(identity)
	allows := func(action rbac.Action, kind string, object rbac.Object) bool {
		return grants.Authorize(rbac.Requirement{Actions: action, ObjectKind: kind}, object) == nil
	}
	op := cache.Op(access.Op)
	switch {
	case err != nil || grants.Tenant != target.Config.Tenant:
		return false
	case access.Object == model.AccessGroup:
		return allows(rbac.GroupConsume, "group", PermissionObject(target, string(access.Name)))
	case access.Object == model.AccessRecords:
		return grants.AllowedActions(PermissionObject(target))&(rbac.StreamPublish|rbac.KafkaTopicWrite) != 0
	case target.Config.Kind != model.KindCache: // a read of a stream's keyed state
		return op == cache.GetValue && allows(rbac.StreamSubscribe, "stream", PermissionObject(target))
	}
	keys := KeySubresource(string(access.Name), op == cache.ListCounters)(PermissionObject(target))
	return int(op) < len(forwardedCacheActions) && allows(forwardedCacheActions[op], "cache", keys)
}

// setActions records the actions that are allowed on the whole object. A stream and a cache can have the same name, so
// it keeps only the actions of the object's kind.
func (r *lookupCache) setActions(allowed rbac.Action, permissionEpoch uint64) {
	r.allowedActions, r.permissionEpoch = allowed&^rbac.AllCacheActions, permissionEpoch
	if r.isCache {
		r.allowedActions = allowed & rbac.AllCacheActions
	}
}
