package httpapi

import (
	"bytes"
	"testing"
)

func TestPurgeNeedsAnOperatorAndIsAudited(t *testing.T) {
	t.Parallel()
	s := newTestBroker(t, secured(t))
	s.want(403, "POST /v1/storage/purge", "", as(s.key("ann", "admin"))...)
	s.want(202, "POST /v1/storage/purge", "", as(s.key("ops", "operator"))...)
	if events := s.want(200, "GET /v1/audit", ""); !bytes.Contains(events, []byte(`"compact_storage"`)) {
		t.Errorf("the audit log lacks the purge: %s", events)
	}
}

func TestResumingRetentionNeedsAClusterAdministrator(t *testing.T) {
	t.Parallel()
	s := newTestBroker(t, secured(t))
	s.want(403, "POST /v1/storage/resume-retention", "", as(s.key("ann", "admin"))...)
	s.want(403, "POST /v1/storage/resume-retention", "", as(s.key("ops", "operator"))...)
	s.want(200, "POST /v1/storage/resume-retention", "")
}
