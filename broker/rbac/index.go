package rbac

import (
	"maps"
	"slices"
	"sort"
	"sync/atomic"
)

// A ruleIndex holds the parsed rules of a tenant, including those of the standard roles, sorted by
// object. It is immutable, and the Grants of all callers share it.
//
// An object is a path prefix, so the rules on one object are adjacent, and so are the rules on all
// objects inside it. A binary search finds either range.
type ruleIndex struct {
	rules []indexedRule
	// subjectIDs numbers the subjects that have rules. freeIDs holds the numbers of subjects that
	// have lost their last rule, so that all numbers stay below MaxRules plus the standard roles.
	subjectIDs map[string]subjectID
	freeIDs    []subjectID
}

// A subjectID identifies a subject within one ruleIndex.
type subjectID uint32

// An indexedRule is a grant and the subject that holds it directly.
type indexedRule struct {
	grant
	subject subjectID
}

// ruleIndex returns the tenant's index. It builds the index on first use, so that replaying a
// journal does not have to maintain it. From then on, Apply derives each index from its predecessor.
func (t *Tenant) ruleIndex() *ruleIndex {
	if index := t.index.Load(); index != nil {
		return index
	}
	index := &ruleIndex{subjectIDs: make(map[string]subjectID)}
	for _, subject := range sortedKeys(t.Rules, standardRoles) {
		id := subjectID(len(index.subjectIDs))
		index.subjectIDs[subject] = id
		index.rules = appendRules(index.rules, id, StandardRole(subject, t.Name))
		index.rules = appendRules(index.rules, id, t.Rules[subject])
	}
	sortByObject(index.rules)
	t.index.Store(index)
	return index
}

// appendRules parses the permissions and appends them to rules. An invalid permission, such as an
// action from a later version in a token, is skipped and so allows nothing.
func appendRules(rules []indexedRule, subject subjectID, permissions []Permission) []indexedRule {
	for _, p := range permissions {
		if g, err := p.parse(); err == nil {
			rules = append(rules, indexedRule{g, subject})
		}
	}
	return rules
}

func sortByObject(rules []indexedRule) {
	sort.Slice(rules, func(i, j int) bool { return rules[i].object < rules[j].object })
}

// searchObject returns the position of the first rule whose object is not less than object.
func searchObject(rules []indexedRule, object Object) int {
	return sort.Search(len(rules), func(i int) bool { return rules[i].object >= object })
}

// updateIndex brings the index, if it has been built, in line with a change that Apply has made.
func (t *Tenant) updateIndex(c *Change) {
	index := t.index.Load()
	switch {
	case index == nil:
	case c.Key != nil && c.Remove:
		t.index.Store(index.withoutSubject(keySubjectPrefix + c.Key.Name))
	case c.Rule == nil:
	case len(t.Rules[c.Rule.Subject]) == 0:
		t.index.Store(index.withoutSubject(c.Rule.Subject))
	default:
		t.index.Store(index.withRuleChange(c.Rule, c.Remove))
	}
}

// withRuleChange returns a copy of the index in which r is added or removed.
func (x *ruleIndex) withRuleChange(r *Rule, remove bool) *ruleIndex {
	g, err := r.permission().parse()
	if err != nil {
		return x
	}
	next := *x
	id, known := x.subjectIDs[r.Subject]
	if !known {
		id = subjectID(len(x.subjectIDs))
		if n := len(x.freeIDs); n > 0 {
			id = x.freeIDs[n-1]
			next.freeIDs = x.freeIDs[:n-1]
		}
		next.subjectIDs = maps.Clone(x.subjectIDs)
		next.subjectIDs[r.Subject] = id
	}
	rule := indexedRule{g, id}
	start := searchObject(x.rules, g.object)
	if !remove {
		next.rules = slices.Concat(x.rules[:start], []indexedRule{rule}, x.rules[start:])
	} else if i := slices.Index(x.rules[start:], rule); i >= 0 {
		next.rules = slices.Concat(x.rules[:start+i], x.rules[start+i+1:])
	}
	return &next
}

// withoutSubject returns a copy of the index without the rules of a subject.
func (x *ruleIndex) withoutSubject(subject string) *ruleIndex {
	id, known := x.subjectIDs[subject]
	if !known {
		return x
	}
	next := &ruleIndex{
		rules:      slices.DeleteFunc(slices.Clone(x.rules), func(r indexedRule) bool { return r.subject == id }),
		subjectIDs: maps.Clone(x.subjectIDs),
		freeIDs:    append(slices.Clip(x.freeIDs), id),
	}
	delete(next.subjectIDs, subject)
	return next
}

// A ruleSelection is the subset of a sorted list of rules that belongs to a set of subjects. It
// takes at most 2 KiB, however many rules it selects. It is safe for concurrent use.
type ruleSelection struct {
	rules    []indexedRule
	subjects []uint64 // bit set of subjectID
	// blockActions caches the selected actions of each run of rulesPerBlock rules, so that a range
	// of many rules is not scanned again. A computed element has the bit blockComputed.
	blockActions []atomic.Uint64
}

const (
	rulesPerBlock = 128
	blockComputed = 1 << 63
)

// selectRules returns the rules that the subjects hold directly or through roles. It takes time in
// proportion to the number of subjects and inherited roles, not to the number of rules.
func (t *Tenant) selectRules(subjects ...string) ruleSelection {
	index := t.ruleIndex()
	s := ruleSelection{rules: index.rules, blockActions: make([]atomic.Uint64, len(index.rules)/rulesPerBlock)}
	for subject := range t.withInheritedRoles(subjects) {
		id, hasRules := index.subjectIDs[subject]
		if !hasRules {
			continue
		}
		if missing := int(id/64) + 1 - len(s.subjects); missing > 0 {
			s.subjects = append(s.subjects, make([]uint64, missing)...)
		}
		s.subjects[id/64] |= 1 << (id % 64)
	}
	return s
}

// selectAll returns a selection that consists of the given permissions.
func selectAll(permissions []Permission) ruleSelection {
	rules := appendRules(nil, 0, permissions)
	sortByObject(rules)
	return ruleSelection{rules, []uint64{1}, make([]atomic.Uint64, len(rules)/rulesPerBlock)}
}

func (s *ruleSelection) includes(id subjectID) bool {
	return int(id/64) < len(s.subjects) && s.subjects[id/64]&(1<<(id%64)) != 0
}

// allowedActions returns the actions that the selected rules allow on the object. With
// includeDescendants, it also includes actions that are allowed only on objects inside it.
func (s *ruleSelection) allowedActions(object Object, includeDescendants bool) (all Action) {
	if includeDescendants {
		start := searchObject(s.rules, object)
		rest := s.rules[start:]
		count := sort.Search(len(rest), func(i int) bool { return !object.contains(rest[i].object) })
		all = s.actionsInRange(start, start+count)
	}
	// Visit the prefixes of object that have rules, longest first. The last rule that does not sort
	// after object is either such a prefix, or shows how much of object a prefix can have at most.
	end := len(s.rules)
	for {
		end = sort.Search(end, func(i int) bool { return s.rules[i].object > object })
		if end == 0 {
			return all
		}
		candidate := s.rules[end-1].object
		if candidate.contains(object) {
			start := searchObject(s.rules[:end], candidate)
			all |= s.actionsInRange(start, end)
			end = start
		}
		object = commonPrefix(object, candidate)
	}
}

func commonPrefix(a, b Object) Object {
	n := 0
	for n < len(a) && n < len(b) && a[n] == b[n] {
		n++
	}
	return a[:n]
}

// actionsInRange returns the union of the actions of the selected rules in rules[start:end].
func (s *ruleSelection) actionsInRange(start, end int) (all Action) {
	for start < end {
		block := start / rulesPerBlock
		stop := min((block+1)*rulesPerBlock, end)
		if stop-start < rulesPerBlock {
			all |= s.scan(start, stop)
		} else {
			cached := s.blockActions[block].Load()
			if cached == 0 {
				cached = uint64(s.scan(start, stop)) | blockComputed
				s.blockActions[block].Store(cached)
			}
			all |= Action(cached &^ blockComputed)
		}
		start = stop
	}
	return all
}

func (s *ruleSelection) scan(start, end int) (all Action) {
	for i := start; i < end; i++ {
		if r := &s.rules[i]; s.includes(r.subject) {
			all |= r.impliedActions
		}
	}
	return all
}
