package main

import (
	"bytes"
	"encoding/base64"
	"fmt"
	"net/url"
	"slices"
	"strings"

	"felix/client"
)

// maxAttributeVarBytes limits the variables for a key, and separately those for the headers. Linux does not start
// a command that has a larger variable (MAX_ARG_STRLEN), and it also limits the whole environment.
const maxAttributeVarBytes = 128 << 10

// handlerEnviron returns the environment of the command that handles a record. It appends variables
// that describe the record to the inherited environment, and may modify that slice.
//
// An environment variable cannot contain a NUL byte, so FELIX_KEY and FELIX_HEADER_<NAME> are
// omitted for values that contain one. FELIX_KEY_BASE64 and FELIX_HEADERS are encoded and never
// truncated. FELIX_KEY_OMITTED and FELIX_HEADERS_OMITTED replace variables that exceed maxAttributeVarBytes.
func handlerEnviron(inherited []string, group string, m *client.Claim) []string {
	environ := append(withoutAttributeVars(inherited),
		"FELIX_STREAM="+m.Stream,
		"FELIX_GROUP="+group,
		fmt.Sprintf("FELIX_SHARD=%d", m.Shard),
		fmt.Sprintf("FELIX_OFFSET=%d", m.Offset),
		fmt.Sprintf("FELIX_ATTEMPT=%d", m.Attempts),
	)
	if m.Key != nil {
		environ = appendKeyVars(environ, m.Key)
	}
	return appendHeaderVars(environ, m.Headers)
}

// withoutAttributeVars removes the variables for a key and for headers from environ, in place.
// If felix runs inside another handler, that record's key and headers must not show through.
func withoutAttributeVars(environ []string) []string {
	names := []string{"FELIX_KEY", "FELIX_KEY_BASE64", "FELIX_KEY_OMITTED", "FELIX_HEADERS", "FELIX_HEADERS_OMITTED"}
	return slices.DeleteFunc(environ, func(entry string) bool {
		name, _, _ := strings.Cut(entry, "=")
		return slices.Contains(names, name) || strings.HasPrefix(name, "FELIX_HEADER_")
	})
}

// appendKeyVars appends FELIX_KEY_BASE64 and FELIX_KEY to environ, or FELIX_KEY_OMITTED if they are too large.
func appendKeyVars(environ []string, key []byte) []string {
	if len(key)+base64.StdEncoding.EncodedLen(len(key)) > maxAttributeVarBytes {
		return append(environ, "FELIX_KEY_OMITTED=1")
	}
	environ = append(environ, "FELIX_KEY_BASE64="+base64.StdEncoding.EncodeToString(key))
	if bytes.IndexByte(key, 0) < 0 {
		environ = append(environ, "FELIX_KEY="+string(key))
	}
	return environ
}

// appendHeaderVars appends FELIX_HEADER_<NAME> for each header, and FELIX_HEADERS, to environ.
// If they are too large, it appends only FELIX_HEADERS_OMITTED.
func appendHeaderVars(environ []string, headers client.Headers) []string {
	var encoded []string
	start := len(environ)
	totalBytes := 0
	for name, value := range headers.All() {
		pair := url.QueryEscape(name) + "=" + url.QueryEscape(value)
		variable := "FELIX_HEADER_" + headerEnvVarName(name) + "=" + value
		totalBytes += len(pair) + len(variable) + len("&\x00")
		if totalBytes > maxAttributeVarBytes {
			return append(environ[:start], "FELIX_HEADERS_OMITTED=1")
		}
		encoded = append(encoded, pair)
		if strings.IndexByte(value, 0) < 0 {
			environ = append(environ, variable)
		}
	}
	return append(environ, "FELIX_HEADERS="+strings.Join(encoded, "&"))
}

// headerEnvVarName converts a header name to upper case, and replaces every character other than an
// ASCII letter or digit with an underscore.
func headerEnvVarName(header string) string {
	return strings.Map(func(r rune) rune {
		switch {
		case 'a' <= r && r <= 'z':
			return r - 'a' + 'A'
		case 'A' <= r && r <= 'Z', '0' <= r && r <= '9':
			return r
		}
		return '_'
	}, header)
}
