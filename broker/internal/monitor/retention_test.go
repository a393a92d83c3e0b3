package monitor_test

import (
	"strings"
	"testing"
	"time"

	"felix/broker"
	"felix/client"
)

func TestPinnedRetentionIsAProblem(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		groups       string
		delay, retry time.Duration // of the first record, which is never settled
		after        time.Duration
		want         string
	}{
		"long delay":           {groups: "mail", delay: 30 * 24 * time.Hour, want: "offset 0"},
		"short delay":          {groups: "mail", delay: 5 * time.Minute},
		"retry":                {groups: "mail", retry: 10 * time.Minute, after: time.Hour, want: "offset 0"},
		"long lease":           {groups: "mail", after: time.Hour, want: "offset 0"},
		"short lease":          {groups: "mail"},
		"missing group":        {groups: "mail,typo", want: "typo does not exist"},
		"missing subscription": {groups: "subscription:typo", want: "typo does not exist"},
		"no such retention":    {delay: 30 * 24 * time.Hour, after: time.Hour},
	} {
		t.Run(name, func(t *testing.T) {
			ctx := t.Context()
			b, m := startBroker(t, broker.Config{Cores: 1})
			mustSucceed(t, b.CreateStream(ctx, broker.StreamConfig{
				Name: "jobs", Durable: true, Retention: broker.Retention{SettledGroups: test.groups},
			}))
			c, err := client.Dial(ctx, b.Addr().String(), client.WithCAFile(b.CAFile()))
			mustSucceed(t, err)
			defer c.Close()
			_, err = c.Publish(ctx, "jobs", nil, client.DeliverAt(time.Now().Add(test.delay)))
			mustSucceed(t, err)
			remaining := 6
			for i := range remaining {
				_, err = c.Publish(ctx, "jobs", make([]byte, 1+i*100_000))
				mustSucceed(t, err)
			}
			g, err := c.Group("jobs", "mail")
			mustSucceed(t, err)
			defer g.Close()
			for claim, err := range g.Messages(ctx) {
				mustSucceed(t, err)
				if claim.Offset > 0 {
					mustSucceed(t, g.Ack(ctx, claim))
					remaining--
				} else if test.retry > 0 {
					mustSucceed(t, g.Nack(ctx, claim, test.retry))
				}
				if remaining == 0 {
					break
				}
			}
			got := ""
			for _, p := range m.StreamProblemsAfter(t, test.after) {
				if p.Code == "retention-pinned" {
					got = p.Description
				}
			}
			if !strings.Contains(got, test.want) || test.want == "" && got != "" {
				t.Errorf("the problem is %q, want %q", got, test.want)
			}
		})
	}
}
