// Package httpguide runs the programs in docs/guides/http against a broker. Its tests need bash, curl, jq, npx and
// Python.
package httpguide
