package catalog

import (
	"slices"
	"sort"
)

// Bounds of a list.
const (
	MaxPageSize     = 10000 // entries
	DefaultPageSize = 1000
)

// Page asks for a part of a list, which is sorted by name.
type Page struct {
	Limit int    // entries; 0 or less means DefaultPageSize, more than MaxPageSize means MaxPageSize
	After string // the list goes on after this name: the cursor returned with the page before
}

func (p Page) limit() int {
	if p.Limit <= 0 {
		return DefaultPageSize
	}
	return min(p.Limit, MaxPageSize)
}

// A table is a map with its keys in order, for lists that are read page by page.
type table[T any] struct {
	byName map[string]T
	names  []string // sorted
}

func (t *table[T]) put(name string, v T) {
	if t.byName == nil {
		t.byName = make(map[string]T)
	}
	if _, ok := t.byName[name]; !ok {
		t.names = slices.Insert(t.names, sort.SearchStrings(t.names, name), name)
	}
	t.byName[name] = v
}

func (t *table[T]) remove(name string) {
	if _, ok := t.byName[name]; ok {
		delete(t.byName, name)
		i := sort.SearchStrings(t.names, name)
		t.names = slices.Delete(t.names, i, i+1)
	}
}

// Paginate returns a page of a list that is sorted by name; next is the last name when there are more.
func Paginate[T any](all []T, p Page, name func(T) string) (page []T, next string) {
	page = all[sort.Search(len(all), func(i int) bool { return name(all[i]) > p.After }):]
	if limit := p.limit(); len(page) > limit {
		page = page[:limit]
		next = name(page[limit-1])
	}
	return page, next
}

// page returns the entries after p.After; next is the last name when there are more.
func (t *table[T]) page(p Page) (list []T, next string) {
	names, next := Paginate(t.names, p, func(name string) string { return name })
	list = make([]T, len(names))
	for i, name := range names {
		list[i] = t.byName[name]
	}
	return list, next
}
