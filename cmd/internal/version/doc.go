// Package version formats the version of felix and felixd.
package version
