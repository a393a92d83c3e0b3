package web

import (
	"net/http"
	"strconv"
	"time"

	"felix/broker/api"
	"felix/broker/internal/catalog"
	"felix/wal/record"
)

// This file parses query parameters. Each error is one of Invalidf.

const timeRemedy = "give a time such as 2026-01-31T12:00:00Z"

// hasParameter reports whether the query has a parameter. An empty value counts as absent only for GET, because a
// change with "?dry_run" or "?ttl_ms=" must not be executed without that restriction.
func (r *Request) hasParameter(name string) bool {
	return r.FormValue(name) != "" || r.Method != http.MethodGet && r.Form.Has(name)
}

// ParseInt parses an integer query parameter in the range [low, high] into n. It leaves n unchanged if the
// parameter is absent.
func (r *Request) ParseInt(name string, low, high int, n *int) error {
	text := r.FormValue(name)
	if given, err := strconv.Atoi(text); err == nil && given >= low && given <= high {
		*n = given
	} else if r.hasParameter(name) {
		return Invalidf("%s is %.40q; give a number from %d to %d", name, text, low, high)
	}
	return nil
}

// ParseTime parses an RFC 3339 query parameter into t. It leaves t unchanged if the parameter is absent.
func (r *Request) ParseTime(name string, t *time.Time) error {
	text := r.FormValue(name)
	if r.hasParameter(name) && (t.UnmarshalText([]byte(text)) != nil || t.Unix() < 0 || t.UTC().Year() > 9999) {
		return Invalidf("%s is %.40q; %s", name, text, timeRemedy)
	}
	return nil
}

// ParseBool returns the value of a boolean query parameter, or false if it is absent.
func (r *Request) ParseBool(name string) (bool, error) {
	text := r.FormValue(name)
	value, err := strconv.ParseBool(text)
	if err != nil && r.hasParameter(name) {
		return false, Invalidf("%s is %.40q; give true or false", name, text)
	}
	return value, nil
}

// ParseOffset parses the offset of a record.
func ParseOffset(text string) (record.Offset, error) {
	n, err := strconv.ParseUint(text, 10, 64)
	if err != nil {
		return 0, Invalidf("offset is %.40q; give a non-negative integer", text)
	}
	return record.Offset(n), nil
}

// ListPage returns one page of a list. It passes the query parameters cursor and limit to read, and converts each
// entry with toJSON.
func ListPage[E, J any](
	r *Request, read func(catalog.Page) ([]E, string, error), toJSON func(E) J,
) (api.List[J], error) {
	page := catalog.Page{After: r.FormValue("cursor")}
	if err := r.ParseInt("limit", 1, catalog.MaxPageSize, &page.Limit); err != nil {
		return api.List[J]{}, err
	}
	entries, next, err := read(page)
	if err != nil {
		return api.List[J]{}, err
	}
	list := api.List[J]{Items: make([]J, 0, len(entries)), NextCursor: next}
	for _, e := range entries {
		list.Items = append(list.Items, toJSON(e))
	}
	return list, nil
}
