package consumer

import (
	"fmt"
	"regexp"
	"regexp/syntax"
	"time"
)

// Member epochs with a special meaning in a heartbeat.
const (
	JoinEpoch        = 0
	LeaveEpoch       = -1
	LeaveStaticEpoch = -2 // the member keeps its partitions until its session expires
)

// Limits on a heartbeat. A request that exceeds one fails with InvalidRequest or
// InvalidRegularExpression.
const (
	MaxIDBytes      = 255     // member ID, instance ID, rack ID and topic name
	MaxRegexBytes   = 4 << 10 // text of a regular expression
	maxRegexProgram = 8 << 10 // instructions of a compiled regular expression
	maxRegexSteps   = 1 << 25 // instructions times bytes of all names; under a second in the worst case
	MaxTopics       = 10_000  // topics to which one member subscribes
	maxOwned        = 1 << 18 // partitions that a member reports
)

// A Code is one of Kafka's error codes.
type Code int16

// The error codes of the consumer protocol.
const (
	UnknownMemberID          Code = 25
	InvalidRequest           Code = 42
	GroupMaxSizeReached      Code = 81
	FencedInstanceID         Code = 82
	FencedMemberEpoch        Code = 110
	UnreleasedInstanceID     Code = 111
	UnsupportedAssignor      Code = 112
	StaleMemberEpoch         Code = 113
	InvalidRegularExpression Code = 128
)

// An Error rejects a request. The group is unchanged.
type Error struct {
	Code    Code
	Message string
}

func (e *Error) Error() string { return e.Message }

func reject(code Code, format string, args ...any) error {
	return &Error{code, fmt.Sprintf(format, args...)}
}

// A Heartbeat is the only request that a member sends to join, stay in and leave a group. A nil
// field means that the value is the same as in the member's previous heartbeat.
type Heartbeat struct {
	MemberID    string
	MemberEpoch int32
	ClientID    string
	ClientHost  string

	InstanceID       *string
	RackID           *string
	Assignor         *string
	RebalanceTimeout time.Duration // negative if unchanged
	Names            []string      // the subscription by name
	Regex            *string       // the subscription by regular expression; "" removes it
	// Matches lists the topics that match the member's regular expression and that the member may
	// read. The caller computes it, because that is slow and needs the member's permissions.
	Matches []string
	Owned   []Partition // the partitions that the member is consuming
}

// A Response is the result of a successful heartbeat.
type Response struct {
	MemberEpoch int32
	Interval    time.Duration // time until the next heartbeat; 0 after leaving
	Assignment  []Partition   // sorted; nil if the member already knows its assignment
}

// Validate returns an *Error if the heartbeat is invalid regardless of the group's state.
func (h *Heartbeat) Validate() error {
	ids := []struct {
		field string
		value *string
	}{{"member ID", &h.MemberID}, {"instance ID", h.InstanceID}, {"rack ID", h.RackID}}
	for _, id := range ids {
		if id.value != nil && (*id.value == "" || len(*id.value) > MaxIDBytes) {
			return reject(InvalidRequest, "the %s has %d bytes; use 1 to %d", id.field, len(*id.value), MaxIDBytes)
		}
	}
	for _, name := range h.Names {
		if len(name) > MaxIDBytes {
			return reject(InvalidRequest, "topic name %.32q... has %d bytes; use at most %d",
				name, len(name), MaxIDBytes)
		}
	}
	joins := h.MemberEpoch == JoinEpoch
	switch {
	case h.MemberEpoch < LeaveStaticEpoch:
		return reject(InvalidRequest, "member epoch %d is invalid", h.MemberEpoch)
	case h.MemberEpoch == LeaveStaticEpoch && h.InstanceID == nil:
		return reject(InvalidRequest, "member epoch %d requires an instance ID", h.MemberEpoch)
	case joins && h.RebalanceTimeout < 0:
		return reject(InvalidRequest, "a joining member must send its rebalance timeout")
	case joins && (h.Owned == nil || len(h.Owned) > 0):
		return reject(InvalidRequest, "a joining member must send an empty list of owned partitions")
	case joins && h.Names == nil && h.Regex == nil:
		return reject(InvalidRequest, "a joining member must subscribe by topic names or by a regular expression")
	case len(h.Names) > MaxTopics:
		return reject(InvalidRequest, "the member subscribes to %d topics; use at most %d", len(h.Names), MaxTopics)
	case len(h.Owned) > maxOwned:
		return reject(InvalidRequest, "the member reports %d partitions; the limit is %d", len(h.Owned), maxOwned)
	case h.Assignor != nil && *h.Assignor != Uniform && *h.Assignor != Range:
		return reject(UnsupportedAssignor, "assignor %.64q is not supported; use %q or %q", *h.Assignor, Uniform, Range)
	}
	return nil
}

// isFull reports whether the heartbeat repeats all required fields. Clients send such a heartbeat
// when they join and after an error, when they may have missed an assignment.
func (h *Heartbeat) isFull() bool {
	return h.RebalanceTimeout >= 0 && (h.Names != nil || h.Regex != nil) && h.Owned != nil
}

// MatchTopics returns the names that an expression in RE2 syntax matches as a whole. The result is
// not nil. It returns an *Error if the expression is invalid, or too complex for so many names.
func MatchTopics(expression string, names []string) ([]string, error) {
	if len(expression) > MaxRegexBytes {
		return nil, reject(InvalidRegularExpression, "the regular expression has %d bytes; use at most %d",
			len(expression), MaxRegexBytes)
	}
	parsed, err := syntax.Parse(expression, syntax.Perl)
	if err != nil {
		return nil, invalidRegex(expression, err)
	}
	nameBytes := 0
	for _, name := range names {
		nameBytes += len(name)
	}
	if size := programSize(parsed); size > maxRegexProgram || int64(size)*int64(nameBytes) > maxRegexSteps {
		return nil, reject(InvalidRegularExpression, "regular expression %.256q is too complex for %d topics; "+
			"simplify it or subscribe by name", expression, len(names))
	}
	// The expression gets no anchors, because it may end inside \Q, which would quote them. Printing the parsed
	// form instead takes milliseconds for each negated character class.
	compiled, err := regexp.Compile(expression)
	if err != nil {
		return nil, invalidRegex(expression, err)
	}
	compiled.Longest()
	matches := []string{}
	for _, name := range names {
		if span := compiled.FindStringIndex(name); span != nil && span[1]-span[0] == len(name) {
			matches = append(matches, name)
		}
	}
	return matches, nil
}

func invalidRegex(expression string, cause error) error {
	return reject(InvalidRegularExpression, "regular expression %.256q is not valid RE2: %.256v", expression, cause)
}

// programSize estimates the number of instructions of an expression without compiling it. The time
// to match a name is at most proportional to this number times the length of the name.
func programSize(re *syntax.Regexp) int {
	size := 1
	if re.Op == syntax.OpLiteral {
		size = len(re.Rune)
	}
	for _, sub := range re.Sub {
		size += programSize(sub)
	}
	if re.Op == syntax.OpRepeat {
		size *= max(re.Min, re.Max, 1)
	}
	return size
}
