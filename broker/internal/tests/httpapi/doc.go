// Package httpapi tests the HTTP API through a whole broker. Package admin has the tests that need only its handlers.
package httpapi
