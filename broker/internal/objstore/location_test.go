package objstore

import (
	"strings"
	"testing"
)

var validURLs = map[string]Location{
	"s3://bucket":         {Scheme: "s3", Bucket: "bucket"},
	"file:///mnt//felix/": {Scheme: "file", Prefix: "/mnt/felix"},
	"s3://bucket/a/b/?region=eu-1&endpoint=http://host:9000/": {
		Scheme: "s3", Bucket: "bucket", Prefix: "a/b/", Region: "eu-1", Endpoint: "http://host:9000",
	},
	"azblob://box/a?account=me&endpoint=https://host/me": {
		Scheme: "azblob", Bucket: "box", Prefix: "a/", Account: "me", Endpoint: "https://host/me",
	},
}

func TestParseURL(t *testing.T) {
	for text, want := range validURLs {
		if got, err := ParseURL(text); got != want || err != nil {
			t.Errorf("%s: got %#v, %v", text, got, err)
		}
	}
}

// The catalog stores these texts.
func TestLocationsIgnoreOptionsAndSlashes(t *testing.T) {
	for text, want := range map[string]string{
		"s3://bucket/": "s3://bucket", "s3://bucket/a/?region=b": "s3://bucket/a", "file:///a//b/": "file:///a/b",
	} {
		if got, err := ParseURL(text); got.String() != want {
			t.Errorf("%s: got %s, %v", text, got, err)
		}
	}
}

func TestInvalidURLsAreRejectedWithoutQuotingThem(t *testing.T) {
	for _, text := range []string{
		"", "SECRET", "gs://SECRET", "s3://", "s3:SECRET", "s3://id:SECRET@bucket", "s3://id:SECRET/x@bucket",
		"s3://host:9000/SECRET", "s3://bucket#SECRET", "s3://bucket/../SECRET", "s3://bucket/a//SECRET",
		"s3://bucket?SECRET", "s3://bucket?account=SECRET", "s3://bucket?region=a&region=SECRET", "s3://bucket?%SECRET",
		"s3://bucket?endpoint=SECRET", "s3://bucket?endpoint=http://id:SECRET@host", "s3://bucket?endpoint=http://host/SECRET",
		"azblob://box?sig=SECRET", "azblob://box?endpoint=https://host?sig=SECRET", "azblob://box?account=a/SECRET",
		"file://SECRET/dir", "file:SECRET", "file:///dir?SECRET", "s3://bucket/" + strings.Repeat("SECRET", 200),
	} {
		if _, err := ParseURL(text); err == nil || strings.Contains(err.Error(), "SECRET") {
			t.Errorf("%s: got %v", text, err)
		}
	}
}

func FuzzParseURL(f *testing.F) {
	for text := range validURLs {
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, text string) {
		if l, err := ParseURL(text); err == nil && l.Scheme != SchemeFile && !isValidKey(l.Prefix+"key") {
			t.Errorf("%q has the prefix %q", text, l.Prefix)
		}
	})
}
