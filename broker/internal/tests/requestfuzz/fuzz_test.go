package requestfuzz

import (
	"flag"
	"fmt"
	"hash/crc32"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"felix/netio/wire"
)

const (
	// attempts is how often a request is sent before it counts as exceeding the limit. Background work,
	// such as the health monitor, also allocates, but not during every attempt.
	attempts = 4
	// requestsPerBroker is the number of requests after which a long run starts a new broker, so that
	// the stored records and the created objects stay small.
	requestsPerBroker = 2000
)

var (
	isLongRun   = os.Getenv("FELIX_TEST_LONG") != "" && !isRaceBuild
	onlyTargets = flag.String("targets", "", "regular expression that selects the targets of the seed corpus")
)

// maxValueBytes returns the total size of the long values in an FLX1 request.
func maxValueBytes(fillsFrame bool) int {
	if fillsFrame {
		return wire.MaxFrameBytes - 4096
	}
	return 512 << 10
}

// A target is a type of request. Exactly one of its functions is set.
type target struct {
	name      string
	buildFLX  func(*generator) flxRequest
	buildREST func(*generator) restRequest
}

// A request is a target's request for one list of choices.
type request struct {
	*generator
	target
	caller            caller
	isPublishedClient bool
	flx               flxRequest
	rest              restRequest
}

func (r *request) String() string { return r.name + " " + r.describeChoices() }

// build generates a request whose long values take up to spareBytes.
func (t target) build(spareBytes, serialNumber int, choices []byte) *request {
	r := &request{generator: &generator{choices: choices, spareBytes: spareBytes, serialNumber: serialNumber}, target: t}
	r.caller = caller(r.pick("caller", callerField, int(numCallers)))
	if t.buildREST != nil {
		r.rest = t.buildREST(r.generator)
		return r
	}
	r.isPublishedClient = r.pick("published client", callerField, 2) == 1
	r.flx = t.buildFLX(r.generator)
	return r
}

// seedPatterns lists choices that the seed corpus applies to all fields of a kind together. The
// numbers refer to extremeNumbers, extremeTexts and extremeCounts, counting from 1.
var seedPatterns = []map[fieldKind]byte{
	{numberField: 1},
	{numberField: 3},
	{nameField: 4},
	{dataField: 1},
	{listField: 1},
	{dataField: 3, callerField: byte(unprivileged)},
}

// productChoices lists the choices for a key and a list whose sizes the broker may multiply. They are
// below and above the limit for a repeated key.
var productChoices = [][2]byte{{9, 3}, {2, 3}, {2, 4}}

// seeds returns the lists of choices that the seed corpus has for a target, without duplicates. The
// first list selects the valid request.
func (t target) seeds() [][]byte {
	fields := t.build(0, 0, nil).fields
	seeds := [][]byte{make([]byte, len(fields))}
	add := func(set func(choices []byte)) {
		choices := make([]byte, len(fields))
		set(choices)
		if !slices.ContainsFunc(seeds, func(seed []byte) bool { return slices.Equal(seed, choices) }) {
			seeds = append(seeds, choices)
		}
	}
	for _, pattern := range seedPatterns {
		add(func(choices []byte) {
			for i, f := range fields {
				// A seed with an invalid shard or offset would test only the rejection.
				if _, mustBeValid := validValues[f.name].(int); !mustBeValid {
					choices[i] = pattern[f.kind] % byte(f.alternatives)
				}
			}
		})
	}
	for i, key := range fields {
		for j, list := range fields {
			if strings.HasSuffix(key.name, "Key") && key.kind == dataField && list.kind == listField {
				for _, pair := range productChoices {
					add(func(choices []byte) { choices[i], choices[j] = pair[0], pair[1] })
				}
			}
		}
	}
	return seeds
}

// singleFieldSeeds returns a list of choices for every extreme of every field.
func (t target) singleFieldSeeds() (seeds [][]byte) {
	for i, f := range t.build(0, 0, nil).fields {
		for choice := 1; choice < f.alternatives; choice++ {
			seeds = append(seeds, append(make([]byte, i), byte(choice)))
		}
	}
	return seeds
}

// A runner sends requests to a broker, which it replaces when necessary.
type runner struct {
	*fixture
	requestCount int
}

func (r *runner) restart() error {
	old := r.fixture
	fresh, err := startFixture()
	if err != nil {
		return err
	}
	r.fixture, r.requestCount = fresh, 0
	return old.close()
}

// send sends a request once, checks that the broker still serves, and undoes changes that would affect
// later requests.
func (r *runner) send(req *request) (m measurement, err error) {
	if req.buildREST != nil {
		m, err = r.sendREST(req.caller, req.rest)
	} else {
		m, err = r.sendFLX(req.caller, req.isPublishedClient, req.flx)
	}
	if err != nil {
		return m, err
	}
	if err := r.checkServing(); err != nil {
		return m, fmt.Errorf("the broker no longer serves: %w", err)
	}
	r.requestCount++
	changed := req.rest.method != "GET" && strings.HasPrefix(m.responseStart, "HTTP/1.1 2")
	switch {
	case r.requestCount == requestsPerBroker, changed && req.name == inviteRoute:
		err = r.restart()
	case changed && strings.Contains(req.name, "{tenant}"):
		err = r.resetScratchTenant()
	case req.name == wire.TypeStreamCreate:
		err = r.deleteNewStream()
	}
	return m, err
}

// inviteRoute turns the broker into a cluster. That and the restart afterwards take 0.3 s, so only a long
// run sends valid requests to this route.
const inviteRoute = "POST /v1/cluster/invitations"

// rejectedAsInvalid matches the responses to a request that has an invalid field.
var rejectedAsInvalid = regexp.MustCompile(`^HTTP/1.1 400|"code":"invalid_request"`)

// rejectedForItsType matches the responses to a frame that only brokers send.
var rejectedForItsType = regexp.MustCompile(`is not a request|are not supported on this stream`)

// alwaysInvalid lists the targets whose valid request needs state that the fixture does not have.
var alwaysInvalid = []string{
	wire.TypeGroupRedrive, // a dead letter
	"GET /debug/stall",    // a stall report
}

// check sends the request that the choices select, and checks the invariants.
func (r *runner) check(t *testing.T, target target, choices []byte, fillsFrame bool) {
	var req *request
	var m measurement
	for range attempts {
		req = target.build(maxValueBytes(fillsFrame), r.requestCount, choices)
		var err error
		m, err = r.send(req)
		if err != nil {
			t.Fatalf("%s: %v", req, err)
		}
		t.Logf("%s: request %d, response %d, allocated %d of %d bytes: %.200q", req,
			m.requestBytes, m.responseBytes, m.allocatedBytes, allocationLimit(req, m), m.responseStart)
		if isRaceBuild || m.allocatedBytes <= allocationLimit(req, m) {
			break
		}
	}
	if limit := allocationLimit(req, m); !isRaceBuild && m.allocatedBytes > limit {
		t.Errorf("%s: allocated %d bytes, want at most %d", req, m.allocatedBytes, limit)
	}
	mustBeAccepted := !slices.ContainsFunc(req.fields, field.isExtreme) && !slices.Contains(alwaysInvalid, target.name)
	if mustBeAccepted && rejectedAsInvalid.MatchString(m.responseStart) && !rejectedForItsType.MatchString(m.responseStart) {
		t.Errorf("%s: the valid request was rejected, so its handler is not covered; update validValues", req)
	}
}

// FuzzRequests checks the invariants in the package documentation.
func FuzzRequests(f *testing.F) {
	first, err := startFixture()
	if err != nil {
		f.Fatal(err)
	}
	r := &runner{fixture: first}
	f.Cleanup(func() {
		if err := r.close(); err != nil {
			f.Error(err)
		}
	})
	openAPI, err := r.admin("GET", "/v1/openapi.json", "")
	if err != nil {
		f.Fatal(err)
	}
	routes, err := restTargets(openAPI)
	if err != nil {
		f.Fatal(err)
	}
	targets := append(flxTargets(), routes...)
	// The fuzzing engine runs every seed before its first mutation, so it gets only the valid requests.
	isFuzzing := flag.Lookup("test.fuzz").Value.String() != ""
	selected := regexp.MustCompile(*onlyTargets)
	for _, t := range targets {
		seeds := t.seeds()
		switch {
		case !selected.MatchString(t.name):
			continue
		case isFuzzing:
			seeds = seeds[:1]
		case t.name == inviteRoute && !isLongRun:
			seeds = [][]byte{{byte(unprivileged)}}
		}
		for _, choices := range seeds {
			f.Add(t.name, choices, false)
		}
		if !isLongRun || isFuzzing {
			continue
		}
		for _, choices := range t.singleFieldSeeds() {
			f.Add(t.name, choices, false)
		}
		if t.buildFLX != nil {
			for _, choices := range seeds {
				f.Add(t.name, choices, true)
			}
		}
	}
	f.Fuzz(func(t *testing.T, name string, choices []byte, fillsFrame bool) {
		index := slices.IndexFunc(targets, func(t target) bool { return t.name == name })
		if index < 0 { // the engine has mutated the name
			index = int(crc32.ChecksumIEEE([]byte(name))) % len(targets)
		}
		r.check(t, targets[index], choices, fillsFrame)
	})
}
