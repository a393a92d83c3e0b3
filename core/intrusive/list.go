// Package intrusive provides a doubly linked list whose nodes are fields of its items. No operation
// allocates, and each takes constant time. A list is not safe for concurrent use.
package intrusive

// A Link is the field by which an item of type T joins a List. An item needs one Link for each list
// that it can be in at the same time. A Link must not be copied or overwritten while it is in a list.
type Link[T any] struct {
	prev, next *Link[T]
	item       *T // nil unless the link is in a list
}

// Linked reports whether k is in a list.
func (k *Link[T]) Linked() bool { return k.item != nil }

// Next returns the following item, or nil.
func (k *Link[T]) Next() *T { return k.next.itemOrNil() }

// Prev returns the preceding item, or nil.
func (k *Link[T]) Prev() *T { return k.prev.itemOrNil() }

func (k *Link[T]) itemOrNil() *T {
	if k == nil {
		return nil
	}
	return k.item
}

// A List is a sequence of items. The zero value is an empty list.
type List[T any] struct {
	front, back *Link[T]
	length      int
}

// Len returns the number of items.
func (l *List[T]) Len() int { return l.length }

// Front returns the first item, or nil.
func (l *List[T]) Front() *T { return l.front.itemOrNil() }

// Back returns the last item, or nil.
func (l *List[T]) Back() *T { return l.back.itemOrNil() }

// PushBack appends item by its link k, which must not be in a list.
func (l *List[T]) PushBack(item *T, k *Link[T]) {
	k.item = item
	k.prev = l.back
	if l.back == nil {
		l.front = k
	} else {
		l.back.next = k
	}
	l.back = k
	l.length++
}

// Remove removes the item of k from l. It does nothing if k is in no list.
func (l *List[T]) Remove(k *Link[T]) {
	if k.item == nil {
		return
	}
	if k.prev == nil {
		l.front = k.next
	} else {
		k.prev.next = k.next
	}
	if k.next == nil {
		l.back = k.prev
	} else {
		k.next.prev = k.prev
	}
	*k = Link[T]{}
	l.length--
}

// MoveToBack makes the item of k, which must be in l, the last item.
func (l *List[T]) MoveToBack(k *Link[T]) {
	if item := k.item; k != l.back {
		l.Remove(k)
		l.PushBack(item, k)
	}
}
