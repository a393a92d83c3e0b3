package service

import (
	"context"
	"errors"
	"fmt"

	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/inspect"
	"felix/broker/rbac"
	"felix/wal/record"
)

// This file contains the administration of streams as Kafka topics. Unlike CreateStream and the other FLX1
// operations, these methods also work while auto_create is off, because a Kafka client cannot use the admin listener
// instead. They block until the change is stored, and pass on the errors of package catalog.

// The permissions for creating a missing tenant or namespace, as in the REST API.
var (
	createTenantRequirement    = rbac.Requirement{Actions: rbac.TenantManage, ObjectKind: "cluster"}
	createNamespaceRequirement = rbac.Requirement{Actions: rbac.NamespaceManage, ObjectKind: "tenant"}
)

// StreamDefaults returns the broker's settings for streams that do not choose their own.
func (s *Session) StreamDefaults() catalog.StreamDefaults {
	return s.service.catalog.StreamDefaults()
}

// EnsureTopic authorizes catalog.Directory.EnsureTopic in the session's tenant, and calls it. Unlike the other methods
// in this file, it creates nothing while auto_create is off.
func (s *Session) EnsureTopic(required *rbac.Requirement, namespace, name string) (*shard.Stream, error) {
	if err := s.Authorize(required, rbac.ObjectAt(s.Tenant, namespace, name)); err != nil {
		return nil, err
	}
	return s.service.catalog.Streams.EnsureTopic(s.catalogContext(), s.Tenant, namespace, name)
}

// CreateTopic authorizes catalog.Catalog.CreateTopic in the session's tenant, and calls it. It creates a
// missing tenant or namespace if auto_create is on, or if the client may create them.
func (s *Session) CreateTopic(
	required *rbac.Requirement, config model.StreamConfig, validateOnly bool,
) (*shard.Stream, error) {
	config.Tenant = s.Tenant
	if err := s.Authorize(required, rbac.ObjectAt(s.Tenant, config.Namespace, config.Name)); err != nil {
		return nil, err
	}
	streams := s.service.catalog
	stream, err := streams.CreateTopic(s.catalogContext(), config, validateOnly)
	if !errors.Is(err, catalog.ErrNotFound) {
		return stream, err
	}
	_, tenantErr := streams.Tenant(s.Tenant)
	mayCreateParents := s.Allows(createNamespaceRequirement, rbac.ObjectAt(s.Tenant)) &&
		(tenantErr == nil || s.Allows(createTenantRequirement, rbac.ClusterObject))
	if !mayCreateParents && !streams.StreamDefaults().AutoCreate {
		return nil, errorf(KindForbidden, "%v; ask an administrator to create it", err)
	}
	if validateOnly {
		return nil, nil
	}
	if tenantErr != nil {
		if _, _, err := streams.CreateTenant(s.catalogContext(), s.Tenant, ""); err != nil {
			return nil, err
		}
	}
	if _, _, err := streams.CreateNamespace(s.catalogContext(), s.Tenant, config.Namespace, ""); err != nil {
		return nil, err
	}
	return streams.CreateTopic(s.catalogContext(), config, false)
}

// PatchTopic authorizes and applies a patch to a stream of the session's tenant. If the patch adds shards,
// it also blocks like Service.ExtendGroups.
func (s *Session) PatchTopic(required *rbac.Requirement, namespace, name string, patch catalog.Patch) error {
	if err := s.Authorize(required, rbac.ObjectAt(s.Tenant, namespace, name)); err != nil {
		return err
	}
	ctx := s.catalogContext()
	stream, err := s.service.catalog.Streams.Patch(ctx, s.Tenant, namespace, name, patch)
	if err != nil || patch.Shards == nil || patch.ValidateOnly {
		return err
	}
	return s.service.ExtendGroups(ctx, stream, "")
}

// DeleteTopic authorizes and deletes a stream that the session has looked up.
func (s *Session) DeleteTopic(required *rbac.Requirement, stream *shard.Stream) error {
	if err := s.Authorize(required, PermissionObject(stream)); err != nil {
		return err
	}
	return s.service.catalog.DeleteTopic(s.catalogContext(), stream)
}

// ErrTrimBeyondEnd is returned by TrimShard for an offset above the shard's end.
var ErrTrimBeyondEnd = errors.New("the offset is beyond the end of the shard")

// TrimShard authorizes the deletion of a shard's records below an offset, deletes them, and returns the
// shard's first offset. A nil offset stands for the end of the shard. A trim that deletes records is audited.
// After an error with KindTimeout the trim may still take effect.
func (s *Session) TrimShard(
	ctx context.Context, required *rbac.Requirement, target *shard.Shard, below *record.Offset,
) (start record.Offset, err error) {
	object := PermissionObject(target.Stream())
	if err := s.Authorize(required, object); err != nil {
		return 0, err
	}
	name := shardName(target)
	end, err := inspect.End(ctx, target) // confirms the leader with a quorum
	if err != nil {
		return 0, errorf(KindNoLeader, "find the end of %s: %v", name, err)
	}
	if below == nil {
		below = &end
	}
	if *below > end {
		return 0, ErrTrimBeyondEnd
	}
	contents, err := inspect.Contents(ctx, target)
	if err != nil {
		return 0, errorf(KindNoLeader, "find the start of %s: %v", name, err)
	}
	if *below <= contents.Start {
		return contents.Start, nil
	}
	// Kafka Streams trims its repartition topics continually, so the event must be rate-limited.
	s.Audit(catalog.AuditEvent{
		Tenant: s.Tenant, Action: "trim_stream", Object: object.String(),
		After: fmt.Appendf(nil, `{"before_offset":%d,"shard":%d}`, *below, target.Index()),
	})
	err = target.Current().TrimOffCore(ctx, *below, shard.AnyTime)
	if err == nil {
		contents, err = inspect.Contents(ctx, target)
	}
	if err != nil {
		return 0, errorf(KindTimeout, "trim %s: %v", name, err)
	}
	return contents.Start, nil
}
