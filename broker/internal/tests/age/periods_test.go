package age

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"strings"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/client"
)

// A probe reports whether a period is still running.
type probe func() bool

// periods lists documented lifetimes. Each period must be running at length-margin, and must end within a few
// minutes after length+margin.
var periods = []struct {
	name           string
	length, margin time.Duration
	start          func(w *workload, length time.Duration) probe
}{
	{"message ID", 2 * time.Minute, time.Minute, startMessageID},
	{"token", 15 * time.Minute, 2 * time.Minute, startToken},
	{"invitation", time.Hour, 2 * time.Minute, startInvitation},
	{"refresh chain", time.Hour, 3 * time.Minute, startRefreshChain},
	{"Kafka group offset", 7 * day, time.Hour, startGroupOffset},
	{"transactional ID", 7 * day, time.Hour, startTransactionalID},
	{"audit event", 30 * day, time.Hour, startAuditEvent},
	{"record with retention", 30 * day, time.Hour, startRetention},
	{"API key", keyLifetime, time.Hour, startKey},
	{"cache value", 365 * day, time.Hour, startCacheValue},
}

func startMessageID(w *workload, _ time.Duration) probe {
	isDuplicate := func() bool {
		ack, err := w.writer.Publish(w.ctx, "deduplicated", nil, client.ID("id"))
		w.must(err)
		return ack.Duplicate
	}
	isDuplicate()
	return isDuplicate
}

func (f *fixture) probeAccess(token string) probe {
	return func() bool { return f.requestAs(token, "GET "+tenantPath+"/keys", "") != nil }
}

func (f *fixture) exchange(credential string) object {
	return f.requestAs(credential, "POST "+tenantPath+"/token/exchange", `{"audience": "felix-controlplane"}`)
}

func startToken(w *workload, _ time.Duration) probe {
	return w.probeAccess(w.exchange(w.key)["felix_token"].(string))
}

func startKey(w *workload, _ time.Duration) probe {
	key := w.request("POST "+tenantPath+"/keys", `{"name": "expiring"}`)
	w.grantAdmin("key:expiring")
	return w.probeAccess(key["key"].(string))
}

func startInvitation(w *workload, _ time.Duration) probe {
	invitation := w.request("POST /v1/cluster/invitations", "{}")
	return func() bool {
		return w.request("GET /v1/cluster/invitations/"+invitation["id"].(string), "")["state"] == invitation["state"]
	}
}

func startRefreshChain(w *workload, length time.Duration) probe {
	const issuer = "https://login.example.org"
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	w.must(err)
	private := jose.JSONWebKey{Key: key, KeyID: "1", Algorithm: string(jose.ES256)}
	public, err := json.Marshal(private.Public())
	w.must(err)
	w.request("POST "+tenantPath+"/idp-issuers", `{"issuer": %q, "audiences": ["felix"], "jwks": {"keys": [%s]},
		"claim_mappings": {"subject_claim": "sub", "groups_claim": "teams"}}`, issuer, public)
	w.grantAdmin("group:" + issuer + "#staff")
	signer, err := jose.NewSigner(jose.SigningKey{Algorithm: jose.ES256, Key: private}, nil)
	w.must(err)
	login, err := jwt.Signed(signer).Claims(object{
		"iss": issuer, "aud": "felix", "sub": "ann", "teams": []string{"staff"},
		"iat": w.now().Unix(), "exp": w.now().Add(length).Unix(),
	}).Serialize()
	w.must(err)
	tokens := w.exchange(login)
	return func() bool {
		body := fmt.Sprintf(`{"refresh_token": %q}`, tokens["refresh_token"])
		tokens = w.requestAs("", "POST "+tenantPath+"/token/refresh", body)
		return tokens != nil
	}
}

// startGroupOffset commits the offset of a record that retention deletes, because other offsets never expire.
func startGroupOffset(w *workload, _ time.Duration) probe {
	w.must(w.writer.CreateStream(w.ctx, "brief", client.StreamOptions{MaxAge: day}))
	w.must(errorOf(w.writer.PublishBatch(w.ctx, "brief", client.Records([]byte("read"), []byte("unread")))))
	commit := kmsg.OffsetCommitRequest{Group: "idle", Generation: -1, Topics: []kmsg.OffsetCommitRequestTopic{{
		Topic: "brief", Partitions: []kmsg.OffsetCommitRequestTopicPartition{{Offset: 1, LeaderEpoch: -1}},
	}}}
	w.must(errorOf(commit.RequestWith(w.ctx, w.kafka)))
	return func() bool {
		fetch := kmsg.OffsetFetchRequest{Group: "idle"}
		response, err := fetch.RequestWith(w.ctx, w.kafka)
		w.must(err)
		w.must(kerr.ErrorForCode(response.ErrorCode))
		return len(response.Topics) > 0
	}
}

func startTransactionalID(w *workload, _ time.Duration) probe {
	request := kmsg.NewInitProducerIDRequest()
	request.TransactionalID = new("idle")
	request.TransactionTimeoutMillis = 60_000
	w.must(errorOf(request.RequestWith(w.ctx, w.kafka)))
	return func() bool {
		describe := kmsg.DescribeTransactionsRequest{TransactionalIDs: []string{"idle"}}
		response, err := describe.RequestWith(w.ctx, w.kafka)
		w.must(err)
		return response.TransactionStates[0].ErrorCode != kerr.TransactionalIDNotFound.Code
	}
}

func startAuditEvent(w *workload, _ time.Duration) probe {
	w.request("POST "+tenantPath+"/keys", `{"name": "audited-key"}`)
	return func() bool {
		return strings.Contains(fmt.Sprint(w.request("GET "+tenantPath+"/audit", "")), "audited-key")
	}
}

func startRetention(w *workload, length time.Duration) probe {
	w.must(w.writer.CreateStream(w.ctx, "retained", client.StreamOptions{MaxAge: length}))
	w.must(errorOf(w.writer.Publish(w.ctx, "retained", []byte("old"))))
	return func() bool { return len(w.readAll("retained")) > 0 }
}

func startCacheValue(w *workload, length time.Duration) probe {
	cache := w.writer.Cache("state")
	w.must(cache.Put(w.ctx, "expiring", []byte("value"), length))
	return func() bool {
		value, _, err := cache.Get(w.ctx, "expiring")
		w.must(err)
		return value != nil
	}
}
