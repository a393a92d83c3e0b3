package httpapi

import (
	"bytes"
	"slices"
	"testing"
	"time"

	"felix/broker"
	"felix/broker/api"
	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/internal/objstore/storetest"
	"felix/broker/unstable"
	"felix/client"
)

func withStore(store *storetest.Store) func(*broker.Config) {
	return func(c *broker.Config) { c.ObjectStore.URL = store.URL() }
}

func TestBucketOperationsAreAuthorizedAndAudited(t *testing.T) {
	t.Parallel()
	store := storetest.Dir(t)
	s := newTestBroker(t, secured(t), withStore(store))
	tenantAdmin, operator := as(s.key("ann", "admin")), as(s.key("ops", "operator"))
	for _, test := range []struct {
		route          string
		operatorStatus int
	}{
		{"GET /v1/bucket", 200},
		{"POST /v1/bucket/check", 200},
		{"POST /v1/bucket/backup", 200},
		{"POST /v1/bucket/take-over", 403},
		{"POST /v1/bucket/release", 403},
	} {
		s.want(403, test.route, "", tenantAdmin...)
		s.want(test.operatorStatus, test.route, "", operator...)
		s.want(200, test.route, "")
	}
	check(t, store.Delete(t.Context(), store.Keys("claims/")[0]))
	s.want(409, "POST /v1/bucket/take-over", `{}`)
	timeline := decode[api.Bucket](t, s.want(200, "POST /v1/bucket/take-over", `{"force":true}`)).Timeline
	s.want(200, "POST /v1/bucket/backup", `{"base":true}`)
	events := decode[api.List[api.AuditEvent]](t, s.want(200, "GET /v1/audit", "")).Items
	for action, detail := range map[string]string{"back_up_to_bucket": "base", "change_bucket": timeline} {
		if !slices.ContainsFunc(events, func(e api.AuditEvent) bool {
			return e.Action == action && e.RemoteAddr != "" && bytes.Contains(e.After, []byte(detail))
		}) {
			t.Errorf("the audit log lacks %s with %s: %+v", action, detail, events)
		}
	}

	store.Inject(storetest.Fault{Ops: storetest.Delete, Effect: storetest.Fail})
	s.want(503, "POST /v1/bucket/check", "")
	report := decode[api.Bucket](t, s.want(200, "GET /v1/bucket", ""))
	if report.State != api.BucketOwner || report.Backup.Time.IsZero() || len(report.Brokers[0].Errors) == 0 {
		t.Errorf("got %+v, want an owner with a backup and an error", report)
	}
}

func TestTieringPatchChangesOnlyItsFields(t *testing.T) {
	t.Parallel()
	s := newTestBroker(t, withStore(storetest.Dir(t)))
	options := client.StreamOptions{Tiered: true, LocalMaxAge: time.Hour, LocalMaxBytes: 5}
	check(t, s.Client().CreateStream(t.Context(), "events", options))
	const patch = "PATCH " + streams + "events"
	wantTiering := func(body, want string) {
		t.Helper()
		if got := s.want(200, patch, body); !bytes.Contains(got, []byte(want)) || bytes.Contains(got, []byte("topic_config")) {
			t.Errorf("%s gives %s, want %s and no Kafka settings", body, got, want)
		}
	}
	wantTiering(`{}`, `{"enabled":true,"local_max_age_seconds":3600,"local_max_size_bytes":5}`)
	wantTiering(`{"tiering":{"local_max_size_bytes":0}}`, `{"enabled":true,"local_max_age_seconds":3600,"local_max_size_bytes":0}`)
	s.want(400, patch, `{"tiering":{"local_max_age_seconds":18446744075}}`) // would overflow to about a second
	s.want(400, patch, `{"tiering":{"local_max_size_bytes":18446744073709551615}}`)
	s.want(400, patch, `{"tiering":{"enabled":false},"compaction":{"policy":"compact"}}`)
	wantTiering(`{"tiering":{"enabled":false}}`, `{"enabled":false,"local_max_age_seconds":0,`)
	s.want(400, patch, `{"tiering":{"local_max_age_seconds":1}}`)

	// A limit that a Kafka client has stored would otherwise take effect with that client's next change.
	_, err := unstable.Catalog(s.Broker).Streams.Patch(t.Context(), "default", "default", "events", catalog.Patch{
		Update: func(settings *model.Settings) error {
			settings.TopicConfig = model.NewTopicConfig(map[string]string{"local.retention.ms": "1000"})
			return nil
		},
	})
	check(t, err)
	wantTiering(`{"tiering":{"enabled":true}}`, `{"enabled":true,"local_max_age_seconds":0,`)
}

func TestBackupDuringAnOutageCanBeRetried(t *testing.T) {
	t.Parallel()
	store := storetest.Dir(t)
	store.Inject(storetest.Fault{Effect: storetest.Fail})
	newTestBroker(t, withStore(store)).want(503, "POST /v1/bucket/backup", "")
}
