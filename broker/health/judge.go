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
	Stake    string   `json:"impact,omitempty"` // what follows from it
	Advice   string   `json:"advice,omitempty"` // what to do, and where to type Command
	Command  string   `json:"command"`
	Evidence []string `json:"evidence,omitempty"`

	// What it is about, as far as these apply.
	Name
	Broker     string  `json:"broker,omitempty"`
	Shard      *uint32 `json:"shard,omitempty"`
	Subscriber string  `json:"subscriber,omitempty"`
	Keys       []Key   `json:"keys,omitempty"`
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

// A Judge finds the problems of one status after the other. The zero value is ready.
type Judge struct {
	cases map[problemID]*trial
}

// A trial is a condition that holds, or has until a moment ago.
type trial struct {
	Problem
	first, last time.Duration // when it was seen
	open        bool          // it has held for long enough
}

// Judge sets s.Problems. It returns those that have begun or become more urgent, and those that have ended. now is on
// the monotonic clock.
func (j *Judge) Judge(s *Status, now time.Duration) (begun, ended []Problem) {
	if j.cases == nil {
		j.cases = map[problemID]*trial{}
	}
	for i := range Kinds {
		c := scan{Status: s, kind: &Kinds[i], judge: j, now: now}
		c.kind.find(&c)
		begun = append(begun, c.begun...)
	}
	s.Problems = []Problem{}
	blind := slices.ContainsFunc(s.Lanes, Lane.leaderless)
	for id, t := range j.cases {
		if blind && t.open && t.Subscriber != "" {
			t.last = now // perhaps nobody measures it, which is no cure
		}
		switch {
		case t.last < now && (!t.open || now-t.last+jitter >= KindOf(t.Code).Clear):
			delete(j.cases, id)
			if t.Until = s.Time; t.open {
				ended = append(ended, t.Problem)
			}
		case t.open:
			s.Problems = append(s.Problems, t.Problem)
		}
	}
	rank(s.Problems)
	return begun, ended
}

// rank names causes, and puts what is urgent first. A cause is as urgent as its effects, and the table has it above
// them.
func rank(problems []Problem) {
	present, urgent, places, causes := map[Code]bool{}, map[Code]bool{}, map[Code]int{}, map[Code]Code{}
	for _, p := range problems {
		present[p.Code], urgent[p.Code] = true, urgent[p.Code] || p.Severity == ActNow
	}
	for i, k := range slices.Backward(Kinds) {
		for _, cause := range slices.Backward(k.Causes) {
			if present[cause] {
				causes[k.Code], urgent[cause] = cause, urgent[cause] || urgent[k.Code]
			}
		}
		if places[k.Code] = i; !urgent[k.Code] {
			places[k.Code] += len(Kinds)
		}
	}
	for i := range problems {
		problems[i].Cause = causes[problems[i].Code]
	}
	slices.SortFunc(problems, func(a, b Problem) int {
		return cmp.Or(places[a.Code]-places[b.Code], cmp.Compare(a.Severity, b.Severity), a.Since.Compare(b.Since),
			strings.Compare(a.Subject, b.Subject))
	})
}

// A scan is one rule's look at a status.
type scan struct {
	*Status
	kind  *Kind
	judge *Judge
	now   time.Duration
	begun []Problem
}

// holds returns begins for a subject that has no problem yet, and lasts for one that has.
func (c *scan) holds(subject string, begins, lasts bool) bool {
	if begins || !lasts {
		return begins
	}
	t := c.judge.cases[problemID{c.kind.Code, subject}]
	return t != nil && t.open
}

// raise notes that the condition holds. Of several problems with one subject the first counts. An urgent case of a kind
// that is usually not does not wait for Kind.Hold.
func (c *scan) raise(p Problem) {
	p.Code, p.Severity, p.Subject = c.kind.Code, cmp.Or(p.Severity, c.kind.Severity), cmp.Or(p.Subject, p.Broker)
	p.Text, p.Stake, p.Advice, p.Command = Plain(p.Text), Plain(p.Stake), Plain(p.Advice), Plain(p.Command)
	for i := range p.Evidence {
		p.Evidence[i] = Plain(p.Evidence[i])
	}
	t := c.judge.cases[p.id()]
	if t == nil {
		t = &trial{first: c.now, Problem: Problem{Since: cmp.Or(p.Since, c.Time)}}
		c.judge.cases[p.id()] = t
	} else if t.last == c.now {
		return
	}
	worse := p.Severity == ActNow && t.Severity != ActNow && (t.open || c.kind.Severity == Soon)
	p.Since, t.last = t.Since, c.now
	if t.Problem = p; worse || !t.open && c.now-t.first+jitter >= c.kind.Hold {
		t.open, c.begun = true, append(c.begun, p)
	}
}

// ago returns the time that lies s before the status.
func (c *scan) ago(s Seconds) time.Time { return c.Time.Add(-s.Duration()) }

// broker returns the broker of a name, or one without figures.
func (c *scan) broker(name string) *Broker {
	if i := slices.IndexFunc(c.Brokers, func(b Broker) bool { return b.Name == name }); i >= 0 {
		return &c.Brokers[i]
	}
	return &Broker{Name: name}
}

// eachBroker makes a rule of one for a broker that has reported.
func eachBroker(rule func(*scan, *Broker)) func(*scan) {
	return func(c *scan) {
		for i := range c.Brokers {
			if c.Brokers[i].Version != "" {
				rule(c, &c.Brokers[i])
			}
		}
	}
}

// eachSubscriber makes a rule of one for a subscriber.
func eachSubscriber(rule func(*scan, *Subscriber)) func(*scan) {
	return func(c *scan) {
		for i := range c.Subscribers {
			rule(c, &c.Subscribers[i])
		}
	}
}
