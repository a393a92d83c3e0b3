package broker

import (
	"testing"

	"felix/broker/internal/catalog"
	"felix/broker/internal/service/auth"
	"felix/broker/rbac"
	"felix/core/compat"
)

func TestUsersAndACLsNeedTheirClusterVersion(t *testing.T) {
	t.Parallel()
	f := newTestCluster(t)
	f.config("a").build = &catalog.Build{Versions: compat.Range{Min: compat.First, Max: compat.WithObjectStorage}}
	f.addNodes("a")
	f.stop("a")
	f.config("a").build = nil
	f.restart("a")
	b := f.brokers["a"]
	credentials, err := auth.SaltPassword("secret")
	f.must(err)
	changes := []rbac.Change{
		{User: &rbac.User{Name: "alice", Credentials: credentials}},
		{Rule: &rbac.Rule{Subject: "user:alice", Action: "kafka.topic.read", Object: "topic:default/default/a*"}},
	}
	apply := func(change rbac.Change) error {
		return errorOf(b.catalog.Access.Change(f.ctx, rbac.Identity{Root: true}, DefaultName, change))
	}
	for _, change := range changes {
		f.wantError(apply(change), "felix cluster upgrade --finalize")
	}
	f.must(b.FinalizeUpgrade(f.ctx, int(compat.WithKafkaMigration)))
	for _, change := range changes {
		f.must(apply(change))
	}
}
