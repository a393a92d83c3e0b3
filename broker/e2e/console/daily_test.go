package console

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/chromedp/chromedp/kb"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/sasl/plain"

	"felix/broker"
	"felix/broker/api"
	"felix/broker/health"
)

// This file tests the pages that change something.

func withKafka(c *broker.Config) {
	c.Kafka = broker.KafkaConfig{Listen: "127.0.0.1:0", Plaintext: true}
}

// signedInBrowser returns a tab that has signed in with key. The tests provoke rejections on purpose.
func (s *testBroker) signedInBrowser(key string) *tab {
	b := newBrowser(s.t)
	b.allowFailedRequests.Store(true)
	b.open(s.url)
	b.enter("[name=key]", key+"\r")
	b.waitForText("footer", "sign out")
	return b
}

func (s *testBroker) kafkaClient(key string, options ...kgo.Opt) *kgo.Client {
	login := kgo.SASL(plain.Auth{User: "default/default", Pass: key}.AsMechanism())
	c, err := kgo.NewClient(append(options, kgo.SeedBrokers(s.KafkaAddr().String()), login)...)
	check(s.t, err)
	s.t.Cleanup(c.Close)
	return c
}

// commit commits the same offset for the first partitions of a topic.
func (s *testBroker) commit(c *kgo.Client, group, topic string, partitions int32, offset int64) {
	request := kmsg.NewPtrOffsetCommitRequest()
	request.Group, request.Topics = group, []kmsg.OffsetCommitRequestTopic{{Topic: topic}}
	for i := range partitions {
		request.Topics[0].Partitions = append(request.Topics[0].Partitions,
			kmsg.OffsetCommitRequestTopicPartition{Partition: i, Offset: offset})
	}
	await(s.t, func() string {
		response, err := request.RequestWith(s.t.Context(), c)
		if err != nil || response.Topics[0].Partitions[0].ErrorCode != 0 {
			return fmt.Sprintf("the commit returned %.300s, %v", fmt.Sprint(response), err)
		}
		return ""
	})
}

// wantAudited checks that the audit log has the actions of a principal in this order.
func (s *testBroker) wantAudited(principal string, actions ...string) {
	s.t.Helper()
	for _, e := range decode[api.List[api.AuditEvent]](s.t, s.want(200, "GET "+tenant+"/audit", "")).Items {
		if len(actions) > 0 && e.Principal == principal && e.Action == actions[0] {
			actions = actions[1:]
		}
	}
	if len(actions) > 0 {
		s.t.Errorf("the audit log lacks %v by %s", actions, principal)
	}
}

// choose selects an option of a drop-down list by typing the beginning of its text.
func (b *tab) choose(name, keys string) {
	b.t.Helper()
	b.waitUntil("!document.querySelector('select[name=%s]').focus()", name)
	b.press(keys)
}

// agree waits for a dialog with the text, and confirms it with the keyboard.
func (b *tab) agree(text, keys string) {
	b.t.Helper()
	b.waitForText("dialog", text)
	b.press(keys)
	b.waitUntil("!document.querySelector('dialog')")
}

func TestConsoleManagesStreams(t *testing.T) {
	s := newTestBroker(t, secured(t))
	b := s.signedInBrowser(s.key("ann", "developer"))
	settings := func() api.Stream { return decode[api.Stream](t, s.want(200, "GET "+streams+"orders", "")) }
	b.press("gs")
	b.click("#create")
	b.enter("[name=age]", "7 weeks")
	b.enter("[name=stream]", "bad name\r")
	b.waitForText("#notice", `Invalid retention "7 weeks"`)
	b.enter("[name=age]", "7 d\r")
	b.waitForText("#notice", `"bad name"`)
	b.checkLayout("new-stream")
	b.enter("[name=stream]", "orders\t\t\t3\r")
	b.waitForText("h2", "Shards3")
	if got := settings(); !got.Durable || got.Retention.MaxAgeSeconds != 7*86400 {
		t.Errorf("the new stream is %+v", got)
	}

	b.click("#actions a.button")
	b.enter("[name=payload]", "hello\tk\t2\ttrace=a=b\t\r")
	b.waitForText("#publish", "shard 2, offset 0")
	b.checkLayout("publish")
	b.click("#publish p a")
	b.waitForText("dd", "a=b")
	b.visit("stream?stream=orders", "#shards tr:last-child td", "|0|1|1|")
	s.fill("orders", 500, "an order")
	b.waitForText("#shards tr:first-child td", "|0|500|500|")
	b.checkLayout("stream-charts")

	b.click("#change")
	b.enter("[name=age]", "30 d\r") // a longer retention needs no confirmation
	b.waitForText("dd", "30 d")
	b.click("#change")
	b.enter("[name=age]", "1 h\r") // neither does a limit that deletes nothing
	b.waitForText("dd", "|1 h")
	b.click("#change")
	b.enter("[name=age]", "30 d\r")
	b.waitForText("dd", "30 d")
	b.click("#change")
	b.enter("[name=age]", "59 s\r")
	b.waitForText("dialog", "deletes 501 records")
	b.checkLayout("confirm-retention")
	b.agree("cannot be undone", "\r") // Cancel has the focus
	if got := settings().Retention.MaxAgeSeconds; got != 30*86400 {
		t.Errorf("the retention is %d s after a cancellation", got)
	}
	b.click("#save")
	b.agree("cannot be undone", "\t\r")
	b.waitForText("dd", "|59 s")
	s.want(200, "PATCH "+streams+"orders", `{"retention":{}}`)

	recreate := func() {
		s.want(204, "DELETE "+streams+"orders", "")
		s.create("orders", 1, true)
	}
	b.click("#delete")
	b.waitForText("dialog", "501 records")
	b.press("order\r")
	b.checkLayout("confirm-delete")
	recreate()
	b.agree("Delete the stream orders?", "s\r")
	b.waitForText("#notice", "was recreated")
	b.click("#change")
	b.enter("[name=max_lag_seconds]", "5")
	recreate()
	b.press("\r")
	b.waitForText("#notice", "was recreated")
	b.visit("stream?stream=orders", "h2", "Shards1")
	b.click("#delete")
	b.agree("cannot be undone", "orders\r")
	b.waitForText("main", "No streams are visible")
	s.wantAudited("key:ann", "create_stream", "patch_stream", "patch_stream", "delete_stream")

	b.click("#create")
	b.choose("storage", "in")
	b.waitUntil("!document.querySelector('[name=age]')")
	b.enter("[name=stream]", "ticks\r")
	b.waitForText("dd", "in memory")
	await(t, func() string {
		s.fill("ticks", 100, "a tick")
		line := b.eval("document.querySelector('figure[data-key=in] path:last-child').getAttribute('d')")
		if !regexp.MustCompile(`L[\d.]+ \d?\d\.`).MatchString(line) { // y is 100 for the value 0
			return "the chart of published records is " + line
		}
		return ""
	})
}

func TestConsoleResetsGroups(t *testing.T) {
	s := newTestBroker(t, secured(t), withKafka)
	key := s.key("ann", "admin")
	s.create("orders", 2, true)
	s.create("refunds", 1, true)
	s.want(201, "POST "+streams+"orders/groups", `{"group":"mail"}`)
	s.fill("orders", 100, "an order")
	s.fill("refunds", 30, "a refund")
	b := s.signedInBrowser(key)

	b.visit("group?stream=orders&group=mail", "dd", "100 records")
	b.click(".reset")
	b.choose("target", "the e")
	b.click("#preview")
	b.waitForText("#changes td", "0|0|100|100|0|1|0|0|0|0")
	b.checkLayout("reset")
	s.fill("orders", 5, "after the preview")
	b.click("#apply")
	b.agree("skips 100 records", "\t\r")
	b.waitForText("main", "Reset 2 shards.")
	b.choose("target", "an")
	b.enter("[name=offset]", "40\r")
	b.waitForText("#notice", "specify the shard")
	b.enter("[name=shard]", "0\r")
	b.waitForText("#changes td", "0|100|40|0|60")
	s.want(200, "POST "+streams+"orders/groups/mail/reset", `{"start":"latest"}`)
	b.click("#apply")
	b.agree("receives 60 records again", "\t\r")
	b.waitForText("#notice", "has moved since the preview")
	b.click("[name=ignore_moves]")
	b.click("#apply")
	b.agree("These numbers change", "\t\r")
	b.waitForText("main", "Reset 1 shard.")
	b.visit("group?stream=orders&group=mail", "dd", "65 records")

	committer := s.kafkaClient(key)
	s.commit(committer, "billing", "orders", 1, 5)
	s.commit(committer, "billing", "refunds", 1, 10)
	for protocol, options := range map[string][]kgo.Opt{"classic": nil, "consumer": {kgo.ServerSideBalancer()}} {
		member := s.kafkaClient(key, append(options, kgo.ConsumerGroup("billing"), kgo.ConsumeTopics("orders", "refunds"),
			kgo.DisableAutoCommit(), kgo.ClientID(protocol+"-app"))...)
		b.visit("group?stream=refunds&group=kafka:billing", "dd", "Stable|"+protocol+"|1|120 records")
		b.waitUntil("document.querySelector('#partitions').innerText.split(/%s-app\\s.*\\s+127.0.0.1/).length == 4",
			protocol)
		b.waitForText("figure[data-key=lag_records] b", "120")
		b.waitUntil("parseFloat(document.querySelector('figure[data-key=lag] b').innerText) > 0")
		b.checkLayout("kafka-group-" + protocol)
		b.click(".reset")
		b.click("#preview")
		b.waitForText("[role=alert]", "Stop all its consumers")
		b.waitUntil("!document.querySelector('#apply')")
		member.Close()
	}
	b.checkLayout("reset-refused")
	b.choose("target", "a t")
	yesterday := time.Now().UTC().AddDate(0, 0, -1).Format("2006-01-02T15:04")
	b.waitUntil("!!(document.querySelector('[name=time]').value = %q)", yesterday)
	b.click("#preview")
	b.waitForText("#changes td", "0|5|0|0|5|1|–|0|0|0")
	b.click("#apply")
	b.agree("receives 5 records again", "\t\r")
	b.click("[role=status] a")
	b.waitForText("dd", "125 records")
	s.wantAudited("key:ann", "reset_group", "reset_group", "reset_group")
}

func TestConsoleManagesKeys(t *testing.T) {
	s := newTestBroker(t, secured(t))
	b := s.signedInBrowser(s.key("ann", "admin"))
	b.press("gk")
	b.enter("[name=name]", "ann\r")
	b.waitForText("#notice", "already exists")
	b.choose("role", "view")
	b.enter("[name=name]", "app\r")
	b.waitForText("#api-keys td", "app|viewer|")
	secret := b.text("#secret :focus")
	s.want(200, "GET "+tenant+"/namespaces/default", "", as(secret)...)
	b.checkLayout("keys")
	b.press("\t\r")
	b.waitUntil("!(document.body.innerHTML + JSON.stringify([localStorage, sessionStorage, location.href])).includes(%q)",
		secret)

	b.click("[data-key=app] .revoke")
	s.want(204, "DELETE "+tenant+"/keys/app", "")
	secret = s.key("app", "publisher")
	b.agree("Revoke the key app?", "app\r")
	b.waitForText("#notice", "was recreated")
	b.waitForText("#api-keys td", "app|publisher|")
	b.click("[data-key=app] .revoke")
	b.waitForText("dialog", "cannot be undone")
	b.agree("Revoke", kb.Escape)
	s.want(200, "GET /v1/whoami", "", as(secret)...)
	b.click("[data-key=app] .revoke")
	b.agree("Revoke", "app\r")
	b.waitForText("main", "Revoked the key app.")
	s.want(401, "GET /v1/whoami", "", as(secret)...)

	b.choose("role", "oper") // a tenant's administrator cannot grant this role
	b.enter("[name=name]", "ops\r")
	b.waitForText("#notice", "The key ops was created without a role")
	b.waitForText("#secret", "fxk_")
	s.wantAudited("key:ann", "add_key", "add_grouping", "remove_key")
}

func TestConsoleOffersNoChangeWithoutPermission(t *testing.T) {
	s := newTestBroker(t, secured(t), withKafka)
	s.create("orders", 1, true)
	s.want(201, "POST "+streams+"orders/groups", `{"group":"mail"}`)
	admin := s.key("ann", "admin")
	s.commit(s.kafkaClient(admin), "billing", "orders", 1, 0)
	b := s.signedInBrowser(s.key("sam", "subscriber"))
	for _, page := range [][3]string{
		{"streams", "#streams", "orders"}, {"new-stream", "main", "requires the permission stream.manage"},
		{"stream?stream=orders", "#shards td", "|0|0|0|"}, {"edit-stream?stream=orders", "main", "requires the permission"},
		{"messages?stream=orders&publish=1", "main", "0 records"}, {"group?stream=orders&group=mail", "h2", "Shards"},
		{"group?stream=orders&group=kafka:billing", "#topics", "orders"},
		{"reset?stream=orders&group=mail", "main", "group.manage"}, {"keys", "main", "rbac.view"},
	} {
		b.visit(page[0], page[1], page[2])
		if got := b.text("main :is(.button, #delete, #save, #publish, #preview, #new-key, .revoke)"); got != "" {
			t.Errorf("%s offers %s", page[0], got)
		}
	}

	changes := []string{
		"POST " + strings.TrimSuffix(streams, "/"), "PATCH " + streams + "orders", "DELETE " + streams + "orders",
		"POST " + streams + "orders/records", "POST " + streams + "orders/groups/mail/reset",
		"POST " + streams + "orders/groups/kafka:billing/reset", "POST " + tenant + "/keys", "DELETE " + tenant + "/keys/ann",
	}
	const send = "fetch(%q, {method: %q, body: '{}', headers: %s}).then(r => window.got = r.status)"
	wantStatus := func(b *tab, headers string, status int) {
		for _, change := range changes {
			method, path, _ := strings.Cut(change, " ")
			b.eval("(window.got = 0, "+send+")", path, method, headers)
			b.waitUntil("window.got == %d", status)
		}
	}
	wantStatus(b, "{'Felix-Session': localStorage.proof}", 403)
	// Another site could at most make an administrator's browser send the cookie.
	b.click("#sign-out")
	b.enter("[type=password]", admin+"\r")
	b.waitForText("footer", "key:ann")
	wantStatus(b, "{}", 401)
	for _, change := range changes {
		s.want(403, change, "{}", "Sec-Fetch-Site", "cross-site")
	}
}

func TestConsolePagesThroughTenThousandPartitions(t *testing.T) {
	s := newTestBroker(t, secured(t), withKafka)
	key := s.key("ann", "admin")
	committer := s.kafkaClient(key)
	for i := range 10 {
		s.create(fmt.Sprint("t", i), 1000, true)
		s.commit(committer, "g", fmt.Sprint("t", i), 1000, 0)
	}
	s.fill("t9", 7, "a record")
	b := s.signedInBrowser(key)
	b.visit("group?stream=t0&group=kafka:g", "main", "1 to 50 of 10,000")
	b.click("#partitions th a[href*=lag]")
	b.waitForText("#partitions tr:first-child td", "t9|0|0|7|7|")
	b.visit("reset?stream=t9&group=kafka:g", "h1", "t9")
	b.choose("target", "the e")
	b.click("#preview")
	b.waitForText("main", "1 to 50 of 1,000")
	b.click("#apply")
	b.agree("skips 7 records", "\t\r")
	b.waitForText("main", "Reset 1,000 partitions.")
	b.visit("group?stream=t0&group=kafka:g", "dd", "0 records")

	fake := newFakeCluster(t, 0, func(s *health.Status) {
		s.Streams[0].Shards = slices.Repeat(s.Streams[0].Shards[:1], 10_000)
	})
	b.open(fake.url + "/console/#/stream?stream=telemetry")
	b.waitForText("main", "1 to 50 of 10,000")
	b.click("main > div > p:last-child a:last-child")
	b.waitForText("#shards tr:last-child td", "9999|")
}
