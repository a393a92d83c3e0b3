// Package version formats the version of felix and felixd, and provides their flag --version.
package version
