package health

import (
	"cmp"
	"slices"
	"strings"
	"time"
)

// A Severity is the urgency of a problem. A more urgent severity compares as less.
type Severity string

const (
	SeverityActNow Severity = "act-now" // users are affected now
	SeveritySoon   Severity = "soon"    // users will be affected unless the problem is fixed
)

// A Problem is a specific occurrence of a ProblemKind, with its details and remediation.
type Problem struct {
	Code     Code     `json:"code"`
	Severity Severity `json:"severity"`
	// identifies the affected object among problems with the same code
	Subject string    `json:"subject,omitempty"`
	Since   time.Time `json:"since"`
	Until   time.Time `json:"until,omitzero"` // zero while the problem is open
	// code of another open problem that probably caused this problem
	Cause Code `json:"cause,omitempty"`

	Description string `json:"text"`             // one-line description without a final period
	Impact      string `json:"impact,omitempty"` // consequences for users
	// how to fix the problem, and where to run SuggestedCommand
	Advice           string   `json:"advice,omitempty"`
	SuggestedCommand string   `json:"command"`
	Evidence         []string `json:"evidence,omitempty"`

	// The remaining fields identify the affected objects, where applicable.
	StreamName
	Broker     string   `json:"broker,omitempty"`
	Shard      *uint32  `json:"shard,omitempty"`
	Subscriber string   `json:"subscriber,omitempty"`
	HotKeys    []HotKey `json:"keys,omitempty"`

	knownCause      Code // a cause that the rule has established, which overrides ProblemKind.PossibleCauses
	isDisconnection bool // the broker has disconnected the subscriber, which the history must record
}

// String returns the code and description on one line.
func (p Problem) String() string { return string(p.Code) + ": " + p.Description }

type problemID struct {
	code    Code
	subject string
}

func (p *Problem) id() problemID { return problemID{p.Code, p.Subject} }

// timerJitterTolerance is added to elapsed times before they are compared with RaiseAfter and
// ClearAfter. Without it, an evaluation that runs slightly early could delay a problem by a full
// EvaluationInterval.
const timerJitterTolerance = EvaluationInterval / 4

// An Evaluator applies the rules in ProblemKinds to successive statuses and tracks when problems
// begin and end. The zero value is ready to use. It is not safe for concurrent use.
type Evaluator struct {
	alerts map[problemID]*alertState
}

// An alertState tracks one rule for one subject, from the first evaluation in which the rule
// matches until the problem clears.
type alertState struct {
	Problem
	firstSeen, lastSeen time.Duration // on the monotonic clock
	raised              bool          // the rule has matched for long enough to open a problem
}

// Evaluate applies all rules to s and sets s.Problems. It returns the problems that have begun or
// become more urgent, and the problems that have ended. now is a monotonic time.
func (j *Evaluator) Evaluate(s *Status, now time.Duration) (begun, ended []Problem) {
	if j.alerts == nil {
		j.alerts = map[problemID]*alertState{}
	}
	for i := range ProblemKinds {
		c := ruleEvaluation{Status: s, problemKind: &ProblemKinds[i], evaluator: j, monotonicNow: now}
		c.problemKind.check(&c)
		begun = append(begun, c.raisedProblems...)
	}
	s.Problems = []Problem{}
	leaderless := slices.ContainsFunc(s.Lanes, Lane.isLeaderless)
	for id, t := range j.alerts {
		if leaderless && t.raised && t.Subscriber != "" {
			t.lastSeen = now // without a leader it may be unmeasured, not resolved
		}
		switch {
		case t.lastSeen < now && (!t.raised || now-t.lastSeen+timerJitterTolerance >= KindOf(t.Code).ClearAfter):
			delete(j.alerts, id)
			if t.raised {
				t.Until = s.Time
				ended = append(ended, t.Problem)
			}
		case t.raised:
			s.Problems = append(s.Problems, t.Problem)
		}
	}
	rankProblems(s.Problems)
	return begun, ended
}

// rankProblems sets each problem's Cause and sorts the problems by urgency, then in the order of
// ProblemKinds. A cause inherits the urgency of its effects, so it is always listed before them.
func rankProblems(problems []Problem) {
	present := map[Code]bool{}
	urgent := map[Code]bool{}
	for _, p := range problems {
		present[p.Code] = true
		urgent[p.Code] = urgent[p.Code] || p.Severity == SeverityActNow
	}
	for _, p := range problems {
		if present[p.knownCause] {
			urgent[p.knownCause] = urgent[p.knownCause] || urgent[p.Code]
		}
	}
	positions := map[Code]int{}
	causes := map[Code]Code{}
	for i, k := range slices.Backward(ProblemKinds) {
		for _, cause := range slices.Backward(k.PossibleCauses) {
			if present[cause] {
				causes[k.Code] = cause
				urgent[cause] = urgent[cause] || urgent[k.Code]
			}
		}
		positions[k.Code] = i
		if !urgent[k.Code] {
			positions[k.Code] += len(ProblemKinds)
		}
	}
	for i := range problems {
		p := &problems[i]
		p.Cause = causes[p.Code]
		if present[p.knownCause] && p.knownCause != p.Code {
			p.Cause = p.knownCause
		}
	}
	slices.SortFunc(problems, func(a, b Problem) int {
		return cmp.Or(positions[a.Code]-positions[b.Code], cmp.Compare(a.Severity, b.Severity), a.Since.Compare(b.Since),
			strings.Compare(a.Subject, b.Subject))
	})
	moveCausesForward(problems)
}

// moveCausesForward moves each cause in front of its first effect. Only a known cause can be behind it.
func moveCausesForward(problems []Problem) {
	byCode := map[Code][]Problem{}
	for _, p := range problems {
		byCode[p.Code] = append(byCode[p.Code], p)
	}
	ordered := make([]Problem, 0, len(problems))
	var add func(Code)
	add = func(code Code) {
		list := byCode[code]
		delete(byCode, code)
		for _, p := range list {
			add(p.Cause)
		}
		ordered = append(ordered, list...)
	}
	for _, p := range problems {
		add(p.Code)
	}
	copy(problems, ordered)
}

// A ruleEvaluation holds the state of a single alert rule while it examines a Status.
type ruleEvaluation struct {
	*Status
	problemKind    *ProblemKind
	evaluator      *Evaluator
	monotonicNow   time.Duration
	raisedProblems []Problem
}

// meetsThreshold reports whether the rule matches the subject, with hysteresis. A new problem
// requires aboveRaiseThreshold. A problem that is already open continues as long as
// aboveClearThreshold is true.
func (c *ruleEvaluation) meetsThreshold(subject string, aboveRaiseThreshold, aboveClearThreshold bool) bool {
	if aboveRaiseThreshold || !aboveClearThreshold {
		return aboveRaiseThreshold
	}
	t := c.evaluator.alerts[problemID{c.problemKind.Code, subject}]
	return t != nil && t.raised
}

// raise records that the rule matches the subject of p. Further calls for the same subject in one
// evaluation are ignored. The problem opens once the rule has matched for ProblemKind.RaiseAfter,
// or immediately if the rule has escalated it to SeverityActNow.
func (c *ruleEvaluation) raise(p Problem) {
	p.Code = c.problemKind.Code
	p.Severity = cmp.Or(p.Severity, c.problemKind.Severity)
	p.Subject = cmp.Or(p.Subject, p.Broker)
	p.Description = Sanitize(p.Description)
	p.Impact = Sanitize(p.Impact)
	p.Advice = Sanitize(p.Advice)
	p.SuggestedCommand = Sanitize(p.SuggestedCommand)
	for i := range p.Evidence {
		p.Evidence[i] = Sanitize(p.Evidence[i])
	}
	t := c.evaluator.alerts[p.id()]
	if t == nil {
		t = &alertState{firstSeen: c.monotonicNow, Problem: Problem{Since: cmp.Or(p.Since, c.Time)}}
		c.evaluator.alerts[p.id()] = t
	} else if t.lastSeen == c.monotonicNow {
		return
	}
	escalated := p.Severity == SeverityActNow && t.Severity != SeverityActNow &&
		(t.raised || c.problemKind.Severity == SeveritySoon)
	p.Since = t.Since
	t.Problem = p
	t.lastSeen = c.monotonicNow
	if escalated || !t.raised && c.monotonicNow-t.firstSeen+timerJitterTolerance >= c.problemKind.RaiseAfter {
		t.raised = true
		c.raisedProblems = append(c.raisedProblems, p)
	}
}

// timeAgo returns the point in time that lies s seconds before the status was taken.
func (c *ruleEvaluation) timeAgo(s Seconds) time.Time { return c.Time.Add(-s.Duration()) }

// findBroker returns the named broker, or an empty Broker if the status does not include it.
func (c *ruleEvaluation) findBroker(name string) *Broker {
	if i := slices.IndexFunc(c.Brokers, func(b Broker) bool { return b.Name == name }); i >= 0 {
		return &c.Brokers[i]
	}
	return &Broker{Name: name}
}

// findStream returns the named stream, or an empty Stream if the status does not include it.
func (c *ruleEvaluation) findStream(name StreamName) *Stream {
	if i := slices.IndexFunc(c.Streams, func(s Stream) bool { return s.StreamName == name }); i >= 0 {
		return &c.Streams[i]
	}
	return &Stream{StreamName: name}
}

// perBrokerRule returns a rule that applies the given rule to every broker that has reported.
func perBrokerRule(rule func(*ruleEvaluation, *Broker)) func(*ruleEvaluation) {
	return func(c *ruleEvaluation) {
		for i := range c.Brokers {
			if c.Brokers[i].Version != "" {
				rule(c, &c.Brokers[i])
			}
		}
	}
}

// perSubscriberRule returns a rule that applies the given rule to every subscriber.
func perSubscriberRule(rule func(*ruleEvaluation, *Subscriber)) func(*ruleEvaluation) {
	return func(c *ruleEvaluation) {
		for i := range c.Subscribers {
			rule(c, &c.Subscribers[i])
		}
	}
}
