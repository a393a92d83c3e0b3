// Package httpguide runs the programs in docs/guides/http against a broker. Its tests need bash, curl, jq, Node.js 26 and
// Python.
package httpguide
