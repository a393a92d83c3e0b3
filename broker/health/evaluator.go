package health

import (
	"cmp"
	"slices"
	"strings"
	"time"
)

// A Severity says how urgent a problem is.
type Severity string

const (
	ActNow Severity = "act-now" // users are hurt
	Soon   Severity = "soon"    // they will be
)

// A Problem is one thing that is wrong.
type Problem struct {
	Code     Code      `json:"code"`
	Severity Severity  `json:"severity"`
	Subject  string    `json:"subject,omitempty"` // tells it from others of its code
	Since    time.Time `json:"since"`
	Until    time.Time `json:"until,omitzero"`  // zero while it lasts
	Cause    Code      `json:"cause,omitempty"` // of a problem above it that may have brought it about

	Text     string   `json:"text"`             // what is wrong: one line, without a full stop
	Impact   string   `json:"impact,omitempty"` // what follows from it
	Advice   string   `json:"advice,omitempty"` // what to do, and where to type Command
	Command  string   `json:"command"`
	Evidence []string `json:"evidence,omitempty"`

	// What it is about, as far as these apply.
	StreamName
	Broker     string   `json:"broker,omitempty"`
	Shard      *uint32  `json:"shard,omitempty"`
	Subscriber string   `json:"subscriber,omitempty"`
	Keys       []HotKey `json:"keys,omitempty"`
}

// String returns the code and what is wrong, on one line.
func (p Problem) String() string { return string(p.Code) + ": " + p.Text }

type problemID struct {
	code    Code
	subject string
}

func (p *Problem) id() problemID { return problemID{p.Code, p.Subject} }

// jitter is by how much a judgement may be early and still count, so that no problem waits an Interval more by chance.
const jitter = Interval / 4

// A Evaluator finds the problems of one status after the other. The zero value is ready.
type Evaluator struct {
	conditions map[problemID]*condition
}

// A condition is a condition that holds, or has until a moment ago.
type condition struct {
	Problem
	firstSeen, lastSeen time.Duration // when it was seen
	open                bool          // it has held for long enough
}

// Evaluate sets s.Problems. It returns those that have begun or become more urgent, and those that have ended. now is on
// the monotonic clock.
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
			t.lastSeen = now // perhaps nobody measures it, which is no cure
		}
		switch {
		case t.lastSeen < now && (!t.open || now-t.lastSeen+jitter >= KindOf(t.Code).ClearAfter):
			delete(j.conditions, id)
			if t.Until = s.Time; t.open {
				ended = append(ended, t.Problem)
			}
		case t.open:
			s.Problems = append(s.Problems, t.Problem)
		}
	}
	rankProblems(s.Problems)
	return begun, ended
}

// rankProblems names causes, and puts what is urgent first. A cause is as urgent as its effects, and the table has it above
// them.
func rankProblems(problems []Problem) {
	present, urgent, positions, causes := map[Code]bool{}, map[Code]bool{}, map[Code]int{}, map[Code]Code{}
	for _, p := range problems {
		present[p.Code], urgent[p.Code] = true, urgent[p.Code] || p.Severity == ActNow
	}
	for i, k := range slices.Backward(Kinds) {
		for _, cause := range slices.Backward(k.Causes) {
			if present[cause] {
				causes[k.Code], urgent[cause] = cause, urgent[cause] || urgent[k.Code]
			}
		}
		if positions[k.Code] = i; !urgent[k.Code] {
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

// A evaluation is one rule's look at a status.
type evaluation struct {
	*Status
	kind      *Kind
	evaluator *Evaluator
	now       time.Duration
	begun     []Problem
}

// isActive returns begins for a subject that has no problem yet, and lasts for one that has.
func (c *evaluation) isActive(subject string, begins, lasts bool) bool {
	if begins || !lasts {
		return begins
	}
	t := c.evaluator.conditions[problemID{c.kind.Code, subject}]
	return t != nil && t.open
}

// raise notes that the condition holds. Of several problems with one subject the first counts. An urgent case of a kind
// that is usually not does not wait for Kind.RaiseAfter.
func (c *evaluation) raise(p Problem) {
	p.Code, p.Severity, p.Subject = c.kind.Code, cmp.Or(p.Severity, c.kind.Severity), cmp.Or(p.Subject, p.Broker)
	p.Text, p.Impact, p.Advice, p.Command = Sanitize(p.Text), Sanitize(p.Impact), Sanitize(p.Advice), Sanitize(p.Command)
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
	worse := p.Severity == ActNow && t.Severity != ActNow && (t.open || c.kind.Severity == Soon)
	p.Since, t.lastSeen = t.Since, c.now
	if t.Problem = p; worse || !t.open && c.now-t.firstSeen+jitter >= c.kind.RaiseAfter {
		t.open, c.begun = true, append(c.begun, p)
	}
}

// ago returns the time that lies s before the status.
func (c *evaluation) ago(s Seconds) time.Time { return c.Time.Add(-s.Duration()) }

// broker returns the broker of a name, or one without figures.
func (c *evaluation) broker(name string) *Broker {
	if i := slices.IndexFunc(c.Brokers, func(b Broker) bool { return b.Name == name }); i >= 0 {
		return &c.Brokers[i]
	}
	return &Broker{Name: name}
}

// eachBroker makes a rule of one for a broker that has reported.
func eachBroker(rule func(*evaluation, *Broker)) func(*evaluation) {
	return func(c *evaluation) {
		for i := range c.Brokers {
			if c.Brokers[i].Version != "" {
				rule(c, &c.Brokers[i])
			}
		}
	}
}

// eachSubscriber makes a rule of one for a subscriber.
func eachSubscriber(rule func(*evaluation, *Subscriber)) func(*evaluation) {
	return func(c *evaluation) {
		for i := range c.Subscribers {
			rule(c, &c.Subscribers[i])
		}
	}
}
