package web

import (
	"strings"
	"testing"
	"time"
)

func TestValuesOfABodyAreLimited(t *testing.T) {
	for text, wantOK := range map[string]bool{
		`["\\"` + strings.Repeat(`,0`, maxBodyValues-1) + `]`: true,
		`["\\"` + strings.Repeat(`,0`, maxBodyValues) + `]`:   false,
		`["\"` + strings.Repeat(`,0`, maxBodyValues) + `"]`:   true,
	} {
		if err := checkValueCount([]byte(text)); (err == nil) != wantOK {
			t.Errorf("%.12s with %d bytes: %v", text, len(text), err)
		}
	}
}

func TestBodiesAreDecodedOrExplained(t *testing.T) {
	for text, want := range map[string]string{
		`{"Name":"\ud83d\ude00\\ud800","data":"QQ==","time":null} `: "",

		" \n":                    "it is empty",
		`{"name":"a`:             "the JSON is truncated",
		"{\"name\":\"\xff\"}":    "it is not valid UTF-8",
		`{"name":"\ud800 text"}`: "surrogate",
		`{"name":"\udc00"}`:      "surrogate",
		`{"name":"","name":""}`:  `field "name" twice`,
		`{"name":"","NAME":""}`:  `field "NAME" twice`,
		`{"name":true}`:          "name is a JSON bool",
		`{"inner":{"count":-1}}`: "inner.count is a JSON number -1,",
		`{"inner":[]}`:           "inner is a JSON array",
		`{"inner":{"cuont":1}}`:  `unknown field "cuont"`,
		`{"na_me":"a"}`:          `unknown field "na_me"`,
		`{"data":"!"}`:           "data has illegal base64 data",
		`{"time":"today"}`:       "time is not a time",
	} {
		var body struct {
			Name  string               `json:"name"`
			Data  []byte               `json:"data"`
			Time  time.Time            `json:"time"`
			Inner struct{ Count uint } `json:"inner"`
		}
		err := decodeBody([]byte(text), &body)
		if (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
			t.Errorf("%q: got %v, want %q", text, err, want)
		}
	}
}
