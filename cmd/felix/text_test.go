package main

import (
	"net/http"
	"strings"
	"testing"

	"felix/broker"
	"felix/broker/api"
)

func TestBinaryHeaderValuesAreNotChanged(t *testing.T) {
	f := newFixture(t, broker.Config{})
	var text strings.Builder
	step := f.transcriptRunner(&text)
	step("", "pub", "orders", "one", "--header", "sum=\xff", "--header", "from=shop")
	step("", "sub", "orders", "--from", "earliest", "--count", "1", "-o", "json")
	step("", "cache", "create", "users", "--display-name", "a\xff")
	for _, want := range []string{
		`"headers":{"from":"shop"},"headers_base64":{"sum":"/w=="}`, "an argument is not valid UTF-8",
	} {
		if !strings.Contains(text.String(), want) {
			t.Errorf("the output lacks %s:\n%s", want, text.String())
		}
	}
}

func TestIncompleteChangeIsNotReportedAsNoChange(t *testing.T) {
	r := &api.Error{
		Status: http.StatusServiceUnavailable, Code: api.CodeIncomplete, Message: "1 of 2 shards have the new position",
	}
	text := explainGroupRejection(r, "was not moved", "jobs", "mail").Error()
	if strings.Contains(text, "not moved") || !strings.Contains(text, "1 of 2") {
		t.Errorf("got %q", text)
	}
}
