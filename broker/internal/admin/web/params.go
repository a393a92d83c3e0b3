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

// ParseInt parses an integer query parameter in the range [low, high] into n. It leaves n unchanged if the
// parameter is absent.
func (r *Request) ParseInt(name string, low, high int, n *int) error {
	text := r.FormValue(name)
	if given, err := strconv.Atoi(text); err == nil && given >= low && given <= high {
		*n = given
	} else if text != "" {
		return Invalidf("%s is %.40q; give a number from %d to %d", name, text, low, high)
	}
	return nil
}

// ParseTime parses an RFC 3339 query parameter into t. It leaves t unchanged if the parameter is absent.
func (r *Request) ParseTime(name string, t *time.Time) error {
	text := r.FormValue(name)
	if text != "" && (t.UnmarshalText([]byte(text)) != nil || t.Unix() < 0 || t.UTC().Year() > 9999) {
		return Invalidf("%s is %.40q; %s", name, text, timeRemedy)
	}
	return nil
}

// ParseBool returns the value of a boolean query parameter, or false if it is absent.
func (r *Request) ParseBool(name string) (bool, error) {
	query := r.URL.Query()
	text := query.Get(name)
	value, err := strconv.ParseBool(text)
	// A change with "?dry_run" and no value must not be executed.
	if err != nil && (text != "" || r.Method != http.MethodGet && query.Has(name)) {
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
