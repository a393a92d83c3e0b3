package console

import (
	"testing"

	"github.com/twmb/franz-go/pkg/kgo"
)

func TestConsoleManagesClients(t *testing.T) {
	s := newTestBroker(t, secured(t), withKafka)
	s.create("orders", 1, true)
	s.want(200, "POST "+tenant+"/users", `{"name": "ann", "password": "pässword"}`)
	s.grant("user:ann", "admin")
	producer := s.kafkaClient(s.key("shop", "developer"), kgo.TransactionalID("checkout"), kgo.ClientID("till"))
	s.want(200, "POST "+tenant+"/identity-quotas", `{"principal": "key:shop", "bytes_per_sec": 1048576}`)
	check(t, producer.BeginTransaction())
	check(t, producer.ProduceSync(t.Context(), &kgo.Record{Topic: "orders"}).FirstErr())

	b := newBrowser(t)
	b.allowFailedRequests.Store(true)
	b.open(s.url)
	b.enter("[name=user]", "ann")
	b.enter("[name=password]", "pässword\r")
	b.waitForText("footer", "user:ann")

	b.visit("transactions", "#transactions td", "key:shop|Ongoing")
	b.checkLayout("transactions")
	b.click(".abort")
	b.agree("Abort the transaction of checkout?", "\t\r")
	b.waitForText("main", "No transaction that you may see")

	b.visit("connections", "#connections", "till")
	b.checkLayout("connections")
	b.visit("connections?find=till", "#connections", "till")
	b.waitUntil("!document.querySelector('#connections').innerText.includes('user:ann')")
	b.click(".close")
	b.agree("Close the connection of key:shop", "\t\r")
	b.waitForText("main", "Closed the connection")

	b.visit("access", "#identities td", "key:shop|API key|1.0 MiB/s")
	b.enter("[name=subject]", "key:shop\r")
	b.waitForText("#permissions td", "key:shop|role:viewer")
	b.checkLayout("access")
	b.click("[data-key^='key:shop,role:viewer'] .revoke")
	b.agree("Revoke role:viewer from key:shop?", "\t\r")
	b.waitForText("main", "Revoked role:viewer")
	s.wantAudited("user:ann", "abort_transaction", "close_connection", "add_grouping", "remove_grouping")

	s.want(201, "POST "+tenant+"/namespaces/default/caches", `{"cache": "sessions"}`)
	s.want(201, "POST "+tenant+"/namespaces/default/streams/orders/groups", `{"group": "billing"}`)
	for page, text := range map[string]string{"caches": "sessions", "groups": "billing"} {
		b.visit(page, "main", text)
		b.checkLayout(page)
	}
}
