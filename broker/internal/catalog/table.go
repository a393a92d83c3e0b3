package catalog

import (
	"slices"
	"sort"
)

// Page sizes of list methods, in items.
const (
	MaxPageSize     = 10000
	DefaultPageSize = 1000
)

// A Page selects part of a list that is sorted by name.
type Page struct {
	// Limit is the maximum number of items, at most MaxPageSize. Zero or less means DefaultPageSize.
	Limit int
	After string // cursor returned with the previous page; empty for the first page
}

func (p Page) limit() int {
	if p.Limit <= 0 {
		return DefaultPageSize
	}
	return min(p.Limit, MaxPageSize)
}

// A sortedMap is a map from names to values that also keeps its names sorted, for pagination.
type sortedMap[T any] struct {
	byName map[string]T
	names  []string // sorted
}

func (t *sortedMap[T]) put(name string, v T) {
	if t.byName == nil {
		t.byName = make(map[string]T)
	}
	if _, ok := t.byName[name]; !ok {
		t.names = slices.Insert(t.names, sort.SearchStrings(t.names, name), name)
	}
	t.byName[name] = v
}

func (t *sortedMap[T]) remove(name string) {
	if _, ok := t.byName[name]; ok {
		delete(t.byName, name)
		i := sort.SearchStrings(t.names, name)
		t.names = slices.Delete(t.names, i, i+1)
	}
}

// Paginate returns the subslice of items that p selects. items must be sorted by name. next is the
// cursor of the following page, or "" on the last page.
func Paginate[T any](items []T, p Page, name func(T) string) (page []T, next string) {
	page = items[sort.Search(len(items), func(i int) bool { return name(items[i]) > p.After }):]
	if limit := p.limit(); len(page) > limit {
		page = page[:limit]
		next = name(page[limit-1])
	}
	return page, next
}

// page returns the values that p selects, and the cursor of the following page, or "" on the last
// page.
func (t *sortedMap[T]) page(p Page) (list []T, next string) {
	names, next := Paginate(t.names, p, func(name string) string { return name })
	list = make([]T, len(names))
	for i, name := range names {
		list[i] = t.byName[name]
	}
	return list, next
}
