package admin

import (
	"context"
	"fmt"
	"net/url"
	"strings"
	"testing"

	"felix/broker/api"
	"felix/broker/health"
	"felix/broker/internal/queue"
	"felix/broker/internal/shard"
	"felix/broker/rbac"
)

// kafkaHealth is a Health that reports three Kafka groups on every stream.
type kafkaHealth struct{ Health }

func (kafkaHealth) KafkaGroups(
	_ context.Context, _ *shard.Stream, s queue.Selection,
) ([]health.KafkaGroup, error) {
	var groups []health.KafkaGroup
	for _, name := range []string{"kafka:a", "kafka:b%20c", "kafka:d"} {
		if name > s.After && (s.Name == "" || s.Name == name) && len(groups) < s.Limit {
			groups = append(groups, health.KafkaGroup{Name: name, State: "Empty", Offsets: map[uint32]uint64{0: 1}})
		}
	}
	return groups, nil
}

func TestKafkaGroupsArePagedWithNativeGroups(t *testing.T) {
	f := startFixture(t, true)
	f.server.config.Health = kafkaHealth{f.server.config.Health}
	f.createNamespace()
	f.do("POST", streams, `{"stream":"s","durable":true,"shards":2}`)
	f.do("POST", streams, `{"stream":"m","durable":false}`)
	for _, name := range []string{"a", "b", "x", "y"} {
		f.as("", "POST", streams+"/s/groups", `{"group":"`+name+`"}`, 201, nil)
	}
	const kafkaNames = "kafka:a kafka:b%20c kafka:d"
	for stream, want := range map[string]string{"s": "a b " + kafkaNames + " x y", "m": kafkaNames} {
		for limit := 1; limit <= 8; limit++ {
			var names []string
			for cursor, more := "", true; more; more = cursor != "" {
				var page api.List[api.Group]
				query := fmt.Sprintf("?limit=%d&cursor=%s", limit, url.QueryEscape(cursor))
				f.as("", "GET", streams+"/"+stream+"/groups"+query, "", 200, &page)
				if len(page.Items) > limit {
					t.Errorf("%s has %d groups", query, len(page.Items))
				}
				for _, g := range page.Items {
					names = append(names, g.Group)
				}
				cursor = page.NextCursor
			}
			if got := strings.Join(names, " "); got != want {
				t.Errorf("pages of %d list %q, want %q", limit, got, want)
			}
		}
	}
}

func TestKafkaGroupNeedsPermission(t *testing.T) {
	f := startFixture(t, true)
	f.server.config.Health = kafkaHealth{f.server.config.Health}
	allowed := f.key("allowed", rbac.Rule{Object: "stream:default/n1/s", Action: "group.consume"})
	otherGroup := f.key("other", rbac.Rule{Object: "group:default/n1/s/mail", Action: "group.consume"})
	f.createNamespace()
	f.do("POST", streams, `{"stream":"s","durable":true}`)
	f.do("POST", "/v1/tenants/default/namespaces", `{"namespace":"n1"}`)
	const own, group = "/v1/tenants/default/namespaces/n1/streams", "/s/groups/kafka:b%2520c"
	f.do("POST", own, `{"stream":"s","durable":true}`)
	f.allowAll.Store(false)
	f.server.config.Sessions.Invalidate("")
	f.as(allowed, "GET", own+group, "", 200, nil)
	f.as(allowed, "GET", own+"/s/groups/kafka:none", "", 404, nil)
	f.as(otherGroup, "GET", own+"/s/groups/kafka:mail", "", 404, nil)
	f.as(allowed, "GET", streams+group, "", 403, nil)
	f.as(otherGroup, "GET", own+group, "", 403, nil)
}
