package broker

import (
	"cmp"
	"crypto/aes"
	"crypto/cipher"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"felix/broker/inner/auth"
)

// A signing is what the keys of felix's tokens derive from: the file meta/signing, which belongs in no backup. It is
// made with the first identity, so it is also the sign that there was one, whatever became of the catalog.
type signing struct {
	path   string
	lasts  time.Duration           // how long sessions can go on when their token has expired
	mu     sync.Mutex              // held while they change
	inUse  atomic.Pointer[secrets] // replaced, never changed
	shared []byte                  // the secret of a cluster, whose nodes all have the same; guarded by mu
}

// maxSigningSecrets limits the secrets that are in use at once, because a cluster stores all of them
// in one catalog entry. A further rotation is rejected.
const maxSigningSecrets = 1024

type secrets struct {
	ByNumber map[uint32][]byte // the highest signs; an empty one is retired
	// Until says, in Unix seconds, when those are retired that a newer one has followed.
	Until map[uint32]int64 `json:",omitempty"`
}

// open reads the file, if there is one.
func (s *signing) open() error {
	var found secrets
	defer s.inUse.Store(&found)
	text, err := readChecksummed(s.path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil && !errors.Is(err, errChecksum) {
		return fmt.Errorf("%s cannot be read: %w; make it readable and writable for this user", s.path, plain(err))
	}
	if err != nil || json.Unmarshal(text, &found) != nil || len(found.ByNumber) == 0 {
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
	first := s.rotated(time.Time{}, false)
	if s.shared != nil { // every node makes it for itself
		first.ByNumber[1] = new(derive(string(s.shared), "first signing secret"))[:]
	}
	return s.use(first)
}

// rotate makes a new secret. Those before it are retired when their tokens have expired; if they have leaked, they
// are gone at once, and with them the sessions of their tokens.
func (s *signing) rotate(now time.Time, leaked bool) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.use(s.rotated(now, leaked))
}

func (s *signing) rotated(now time.Time, leaked bool) *secrets {
	next, newest := s.copy(), uint32(0)
	for number := range next.ByNumber {
		newest = max(newest, number)
		if _, followed := next.Until[number]; !followed {
			next.Until[number] = now.Add(auth.TokenLifetime).Unix()
		}
	}
	if leaked {
		clear(next.ByNumber)
		clear(next.Until)
	}
	next.ByNumber[newest+1] = make([]byte, 32)
	rand.Read(next.ByNumber[newest+1])
	return next
}

// sealer returns what hides secrets in the catalog of a cluster.
func sealer(shared []byte) cipher.AEAD {
	key := derive(string(shared), "seal")
	block, _ := aes.NewCipher(key[:]) // neither fails with such a key
	aead, _ := cipher.NewGCMWithRandomNonce(block)
	return aead
}

func (all *secrets) seal(shared []byte) []byte {
	text, _ := json.Marshal(all) // numbers and bytes
	return sealer(shared).Seal(nil, nil, text, nil)
}

func (all *secrets) newest() uint32 {
	return slices.Max(slices.AppendSeq([]uint32{0}, maps.Keys(all.ByNumber)))
}

// found has keep put the secrets that there are into the catalog of a new cluster.
func (s *signing) found(shared []byte, keep func(sealed []byte) error) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.shared = shared
	return keep(s.inUse.Load().seal(shared))
}

// share takes over the secrets that the catalog of a cluster has, if they are newer.
func (s *signing) share(shared, sealed []byte) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.shared = shared
	next := new(secrets)
	text, err := sealer(shared).Open(nil, nil, sealed, nil)
	if err = cmp.Or(err, json.Unmarshal(text, next)); err != nil {
		return fmt.Errorf("the signing secrets in the catalog do not go with meta/cluster: %w; join again with an empty "+
			"data directory", err)
	}
	if next.newest() <= s.inUse.Load().newest() {
		return nil
	}
	s.inUse.Store(next) // whatever the disk says: the catalog has them
	return s.write(next)
}

// use takes other secrets. They are durable before they are used.
func (s *signing) use(next *secrets) error {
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
		err = writeChecksummed(s.path, text, 0o600)
	}
	if err != nil {
		return fmt.Errorf("%s cannot be written: %w; make room on the disk, and the directory writable for this user",
			s.path, plain(err))
	}
	return nil
}
