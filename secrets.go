package felix

import (
	"bytes"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"felix/netio/identity"
)

// A signing is what the keys of felix's tokens derive from: the file meta/signing, which belongs in no backup. It is
// made with the first identity, so it is also the sign that there was one, whatever became of the catalog.
type signing struct {
	path  string
	lasts time.Duration           // how long sessions can go on when their token has expired
	mu    sync.Mutex              // held while they change
	inUse atomic.Pointer[secrets] // replaced, never changed
}

type secrets struct {
	ByNumber map[uint32][]byte // the highest signs; an empty one is retired
	// Until says, in Unix seconds, when those are retired that a newer one has followed.
	Until map[uint32]int64 `json:",omitempty"`
}

// open reads the file, if there is one.
func (s *signing) open() error {
	var found secrets
	defer s.inUse.Store(&found)
	content, err := os.ReadFile(s.path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("%s cannot be read: %w; make it readable and writable for this user", s.path, plain(err))
	}
	line, ended := bytes.CutSuffix(content, []byte{'\n'})
	text, ok := parseJournalLine(line)
	if !ended || !ok || json.Unmarshal(text, &found) != nil || len(found.ByNumber) == 0 {
		return fmt.Errorf("%s is damaged; restore it from a copy, or `rm '%s'` to have it made anew, after which tokens "+
			"must be got anew, and API keys are as good as before", s.path, s.path)
	}
	return nil
}

func (s *signing) byNumber() map[uint32][]byte { return s.inUse.Load().ByNumber }

// make makes the first secret where there is none.
func (s *signing) make() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.byNumber()) > 0 {
		return nil
	}
	return s.add(&secrets{ByNumber: map[uint32][]byte{}}, 1)
}

// rotate makes a new secret. Those before it are retired when their tokens have expired; if they have leaked, they
// are gone at once, and with them the sessions of their tokens.
func (s *signing) rotate(now time.Time, leaked bool) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	next, newest := s.copy(), uint32(0)
	for number := range next.ByNumber {
		newest = max(newest, number)
		if _, followed := next.Until[number]; !followed {
			next.Until[number] = now.Add(identity.Life).Unix()
		}
	}
	if leaked {
		clear(next.ByNumber)
		clear(next.Until)
	}
	return s.add(next, newest+1)
}

// add gives next another secret. It is durable before it is used.
func (s *signing) add(next *secrets, number uint32) error {
	next.ByNumber[number] = make([]byte, 32)
	rand.Read(next.ByNumber[number])
	err := s.write(next)
	if err == nil {
		s.inUse.Store(next)
	}
	return err
}

// retire empties the secrets that are over, and forgets them when no session can be left. It is called now and then.
func (s *signing) retire(now time.Time) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	next, changed := s.copy(), false
	for number, until := range next.Until {
		switch over := now.Sub(time.Unix(until, 0)); {
		case over >= s.lasts:
			delete(next.ByNumber, number)
			delete(next.Until, number)
			changed = true
		case over >= 0 && len(next.ByNumber[number]) > 0:
			next.ByNumber[number], changed = nil, true
		}
	}
	if !changed {
		return nil
	}
	s.inUse.Store(next) // whatever the disk says: the next start retires them again
	return s.write(next)
}

func (s *signing) copy() *secrets {
	have, next := s.inUse.Load(), &secrets{map[uint32][]byte{}, map[uint32]int64{}}
	maps.Copy(next.ByNumber, have.ByNumber)
	maps.Copy(next.Until, have.Until)
	return next
}

func (s *signing) write(next *secrets) error {
	text, err := json.Marshal(next)
	if err == nil {
		err = writeFileSync(s.path, appendJournalLine(nil, text), 0o600)
	}
	if err != nil {
		return fmt.Errorf("%s cannot be written: %w; make room on the disk, and the directory writable for this user",
			s.path, plain(err))
	}
	return nil
}
