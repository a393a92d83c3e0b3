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
	ActNow Severity = "act-now" // users are affected now
	Soon   Severity = "soon"    // users will be affected unless the problem is fixed
)

// A Problem is an occurrence of a Kind, with its details and remediation.
type Problem struct {
	Code     Code      `json:"code"`
	Severity Severity  `json:"severity"`
	Subject  string    `json:"subject,omitempty"` // distinguishes problems with the same code
	Since    time.Time `json:"since"`
	Until    time.Time `json:"until,omitzero"`  // zero while the problem is open
	Cause    Code      `json:"cause,omitempty"` // another open problem that probably caused it

	Text     string   `json:"text"`             // one-line description without a final period
	Impact   string   `json:"impact,omitempty"` // consequences for users
	Advice   string   `json:"advice,omitempty"` // remediation, including where to run Command
	Command  string   `json:"command"`
	Evidence []string `json:"evidence,omitempty"`

	// The remaining fields identify the affected objects, where applicable.
	StreamName
	Broker     string   `json:"broker,omitempty"`
	Shard      *uint32  `json:"shard,omitempty"`
	Subscriber string   `json:"subscriber,omitempty"`
	Keys       []HotKey `json:"keys,omitempty"`
}

// String returns the code and description on one line.
func (p Problem) String() string { return string(p.Code) + ": " + p.Text }

type problemID struct {
	code    Code
	subject string
}

func (p *Problem) id() problemID { return problemID{p.Code, p.Subject} }

// jitter is the tolerance for evaluations that run slightly early. Without it, timer noise could
// delay a problem by a full Interval.
const jitter = Interval / 4

// An Evaluator applies the rules in Kinds to successive statuses and tracks when problems begin and
// end. The zero value is ready to use. It is not safe for concurrent use.
type Evaluator struct {
	conditions map[problemID]*condition
}

// A condition tracks a rule that matches a subject now or matched it recently.
type condition struct {
	Problem
	firstSeen, lastSeen time.Duration // on the monotonic clock
	open                bool          // it has been raised as a problem
}

// Evaluate applies all rules to s and sets s.Problems. It returns the problems that have begun or
// become more urgent, and the problems that have ended. now is a monotonic time.
func (j *Evaluator) Evaluate(s *Status, now time.Duration) (begun, ended []Problem) {
	if j.conditions == nil {
		j.conditions = map[problemID]*condition{}
	}
	for i := range Kinds {
		c := evaluation{Status: s, kind: &Kinds[i], evaluator: j, now: now}
		c.kind.check(&c)
		begun = append(begun, c.begun...)
	}
	s.Problems = []Problem{}
	leaderless := slices.ContainsFunc(s.Lanes, Lane.isLeaderless)
	for id, t := range j.conditions {
		if leaderless && t.open && t.Subscriber != "" {
			t.lastSeen = now // without a leader it may be unmeasured, not resolved
		}
		switch {
		case t.lastSeen < now && (!t.open || now-t.lastSeen+jitter >= KindOf(t.Code).ClearAfter):
			delete(j.conditions, id)
			if t.open {
				t.Until = s.Time
				ended = append(ended, t.Problem)
			}
		case t.open:
			s.Problems = append(s.Problems, t.Problem)
		}
	}
	rankProblems(s.Problems)
	return begun, ended
}

// rankProblems sets each problem's Cause and sorts the problems by urgency, then in the order of
// Kinds. A cause inherits the urgency of its effects, so it is always listed before them.
func rankProblems(problems []Problem) {
	present := map[Code]bool{}
	urgent := map[Code]bool{}
	for _, p := range problems {
		present[p.Code] = true
		urgent[p.Code] = urgent[p.Code] || p.Severity == ActNow
	}
	positions := map[Code]int{}
	causes := map[Code]Code{}
	for i, k := range slices.Backward(Kinds) {
		for _, cause := range slices.Backward(k.Causes) {
			if present[cause] {
				causes[k.Code] = cause
				urgent[cause] = urgent[cause] || urgent[k.Code]
			}
		}
		positions[k.Code] = i
		if !urgent[k.Code] {
			positions[k.Code] += len(Kinds)
		}
	}
	for i := range problems {
		problems[i].Cause = causes[problems[i].Code]
	}
	slices.SortFunc(problems, func(a, b Problem) int {
		return cmp.Or(positions[a.Code]-positions[b.Code], cmp.Compare(a.Severity, b.Severity), a.Since.Compare(b.Since),
			strings.Compare(a.Subject, b.Subject))
	})
}

// An evaluation is the context in which a single rule examines a status.
type evaluation struct {
	*Status
	kind      *Kind
	evaluator *Evaluator
	now       time.Duration
	begun     []Problem
}

// isActive applies hysteresis. It returns true if the threshold for beginning is met, or if the
// subject's problem is already open and the weaker threshold for lasting is met.
func (c *evaluation) isActive(subject string, begins, lasts bool) bool {
	if begins || !lasts {
		return begins
	}
	t := c.evaluator.conditions[problemID{c.kind.Code, subject}]
	return t != nil && t.open
}

// raise records that the rule matches the subject of p. Only the first call per subject and
// evaluation counts. The problem opens after Kind.RaiseAfter, or immediately if the rule has
// escalated it from Soon to ActNow.
func (c *evaluation) raise(p Problem) {
	p.Code = c.kind.Code
	p.Severity = cmp.Or(p.Severity, c.kind.Severity)
	p.Subject = cmp.Or(p.Subject, p.Broker)
	p.Text = Sanitize(p.Text)
	p.Impact = Sanitize(p.Impact)
	p.Advice = Sanitize(p.Advice)
	p.Command = Sanitize(p.Command)
	for i := range p.Evidence {
		p.Evidence[i] = Sanitize(p.Evidence[i])
	}
	t := c.evaluator.conditions[p.id()]
	if t == nil {
		t = &condition{firstSeen: c.now, Problem: Problem{Since: cmp.Or(p.Since, c.Time)}}
		c.evaluator.conditions[p.id()] = t
	} else if t.lastSeen == c.now {
		return
	}
	escalated := p.Severity == ActNow && t.Severity != ActNow && (t.open || c.kind.Severity == Soon)
	p.Since = t.Since
	t.Problem = p
	t.lastSeen = c.now
	if escalated || !t.open && c.now-t.firstSeen+jitter >= c.kind.RaiseAfter {
		t.open = true
		c.begun = append(c.begun, p)
	}
}

// ago returns the time of the status minus s.
func (c *evaluation) ago(s Seconds) time.Time { return c.Time.Add(-s.Duration()) }

// broker returns the named broker, or an empty Broker if the status does not include it.
func (c *evaluation) broker(name string) *Broker {
	if i := slices.IndexFunc(c.Brokers, func(b Broker) bool { return b.Name == name }); i >= 0 {
		return &c.Brokers[i]
	}
	return &Broker{Name: name}
}

// eachBroker returns a rule that applies the given rule to every broker that has reported.
func eachBroker(rule func(*evaluation, *Broker)) func(*evaluation) {
	return func(c *evaluation) {
		for i := range c.Brokers {
			if c.Brokers[i].Version != "" {
				rule(c, &c.Brokers[i])
			}
		}
	}
}

// eachSubscriber returns a rule that applies the given rule to every subscriber.
func eachSubscriber(rule func(*evaluation, *Subscriber)) func(*evaluation) {
	return func(c *evaluation) {
		for i := range c.Subscribers {
			rule(c, &c.Subscribers[i])
		}
	}
}
