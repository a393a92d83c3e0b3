package datadir

import (
	"cmp"
	"crypto/aes"
	"crypto/cipher"
	"crypto/rand"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// MaxSigningSecrets limits the secrets that are in use at once, because a cluster stores all of
// them in one catalog entry. The broker rejects a rotation that would exceed it.
const MaxSigningSecrets = 1024

// A Keyring holds the secrets from which token signing keys derive, and stores them in
// meta/signing. Backups never include that file. It is created with the first identity, so it also
// proves that the broker was secured even if the catalog is lost. A Keyring is safe for concurrent
// use.
type Keyring struct {
	files              *metaFiles
	path               string
	tokenTTL           time.Duration // longest lifetime of a token
	sessionGracePeriod time.Duration // how long a session can outlive its token

	current atomic.Pointer[secretSet] // immutable; replaced while mu is held

	mu            sync.Mutex
	clusterSecret []byte // ClusterIdentity.Secret, or nil on a standalone broker
}

// A secretSet is the payload of meta/signing. A cluster also stores it, encrypted, in the catalog.
type secretSet struct {
	Format int `json:"format"`
	// Secrets maps key numbers to secrets. The highest number signs new tokens. An empty secret is
	// retired: it verifies no tokens, but sessions that it opened continue.
	Secrets map[uint32][]byte `json:"secrets"`
	// RetireAt holds the retirement time of each superseded secret, in Unix seconds.
	RetireAt map[uint32]int64 `json:"retire_at,omitempty"`
	// DecoySecret keeps the result of Keyring.DecoySecret from the first rotation on.
	DecoySecret []byte `json:"decoy_secret,omitempty"`
}

// OpenKeyring reads meta/signing. The keyring is empty if that file does not exist. tokenTTL is the
// longest lifetime of a token, and sessionGracePeriod is how long a session can outlive its token.
func (d *Dir) OpenKeyring(tokenTTL, sessionGrace time.Duration) (*Keyring, error) {
	k := &Keyring{
		files: &d.files, path: d.MetaPath(signingSecretsFile), tokenTTL: tokenTTL, sessionGracePeriod: sessionGrace,
	}
	set := &secretSet{Format: FormatVersion}
	payload, err := k.files.read(k.path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
	case err != nil && !errors.Is(err, errChecksum):
		return nil, fmt.Errorf("read %s: %w; make it readable and writable for this user",
			k.path, UnwrapPathError(err))
	case err != nil || json.Unmarshal(payload, set) != nil || len(set.Secrets) == 0:
		return nil, fmt.Errorf("%s is corrupt; restore it from a backup, or run `rm '%s'` to generate a "+
			"new signing secret (clients then need new tokens; API keys stay valid)", k.path, k.path)
	}
	k.current.Store(set)
	return k, nil
}

// Secrets returns the secrets by key number. A retired secret is empty. The caller must not modify
// the result.
func (k *Keyring) Secrets() map[uint32][]byte { return k.current.Load().Secrets }

// EnsureSecret creates and stores the first secret, unless the keyring already has secrets.
func (k *Keyring) EnsureSecret() error {
	k.mu.Lock()
	defer k.mu.Unlock()
	if len(k.Secrets()) > 0 {
		return nil
	}
	first := k.withNewSecret(time.Time{}, false)
	if k.clusterSecret != nil {
		// Every node derives the same first secret, so it need not be replicated.
		secret := deriveKey(k.clusterSecret, "first signing secret")
		first.Secrets[1] = secret[:]
	}
	return k.persistAndActivate(first)
}

// Rotate adds a new signing secret on a standalone broker. Older secrets are retired once their
// tokens have expired. If leaked is true, they are deleted at once, which ends their sessions.
func (k *Keyring) Rotate(now time.Time, leaked bool) error {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.persistAndActivate(k.withNewSecret(now, leaked))
}

// EncryptRotatedSecrets returns the encrypted secrets that Rotate would produce, for a cluster's
// catalog. The keyring changes only when the committed result is passed to ImportEncryptedSecrets.
func (k *Keyring) EncryptRotatedSecrets(clusterSecret []byte, now time.Time, leaked bool) []byte {
	return k.withNewSecret(now, leaked).encrypt(clusterSecret)
}

// DecoySecret implements auth.Config.DecoySecret. It returns nil while the keyring is empty.
func (k *Keyring) DecoySecret() []byte {
	set := k.current.Load()
	if set.DecoySecret != nil || len(set.Secrets) == 0 {
		return set.DecoySecret
	}
	secret := sha256.Sum256(append([]byte("felix decoy secret"), set.Secrets[set.newestKeyNumber()]...))
	return secret[:]
}

// withNewSecret returns the current secrets with a new random secret that supersedes them.
func (k *Keyring) withNewSecret(now time.Time, leaked bool) *secretSet {
	next := k.current.Load().clone()
	next.DecoySecret = k.DecoySecret()
	number := next.newestKeyNumber() + 1
	for old := range next.Secrets {
		if _, superseded := next.RetireAt[old]; !superseded {
			next.RetireAt[old] = now.Add(k.tokenTTL).Unix()
		}
	}
	if leaked {
		clear(next.Secrets)
		clear(next.RetireAt)
	}
	next.Secrets[number] = make([]byte, 32)
	rand.Read(next.Secrets[number])
	return next
}

// BootstrapCluster passes the encrypted secrets to commit, which stores them in the catalog of a new
// cluster. The secrets cannot change until commit returns.
func (k *Keyring) BootstrapCluster(clusterSecret []byte, commit func(encrypted []byte) error) error {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.clusterSecret = clusterSecret
	return commit(k.current.Load().encrypt(clusterSecret))
}

// ImportEncryptedSecrets decrypts the signing secrets that a cluster's catalog contains. If they
// are newer than the current secrets, it starts to use them and writes them to disk.
func (k *Keyring) ImportEncryptedSecrets(clusterSecret, encrypted []byte) error {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.clusterSecret = clusterSecret
	next := new(secretSet)
	payload, err := newSecretsCipher(clusterSecret).Open(nil, nil, encrypted, nil)
	if err := cmp.Or(err, json.Unmarshal(payload, next)); err != nil {
		return fmt.Errorf("decrypt the catalog's signing secrets with the key in meta/cluster: %w; "+
			"rejoin with an empty data directory", err)
	}
	if next.newestKeyNumber() <= k.current.Load().newestKeyNumber() {
		return nil
	}
	k.current.Store(next) // safe even if the write fails, because the catalog has the secrets
	return k.write(next)
}

// RetireExpired stops accepting tokens signed with a superseded secret once all such tokens have
// expired. It deletes the secret's entry later, when no session that was opened with such a token
// can remain. The broker calls it periodically.
func (k *Keyring) RetireExpired(now time.Time) error {
	k.mu.Lock()
	defer k.mu.Unlock()
	next := k.current.Load().clone()
	changed := false
	for number, retireAt := range next.RetireAt {
		overdue := now.Sub(time.Unix(retireAt, 0))
		switch {
		case overdue >= k.sessionGracePeriod:
			delete(next.Secrets, number)
			delete(next.RetireAt, number)
			changed = true
		case overdue >= 0 && len(next.Secrets[number]) > 0:
			next.Secrets[number] = nil
			changed = true
		}
	}
	if !changed {
		return nil
	}
	k.current.Store(next) // safe even if the write fails, because the next start retires them again
	return k.write(next)
}

// persistAndActivate writes next to disk and, if that succeeds, makes it the current set of
// secrets. The caller holds mu.
func (k *Keyring) persistAndActivate(next *secretSet) error {
	if err := k.write(next); err != nil {
		return err
	}
	k.current.Store(next)
	return nil
}

func (k *Keyring) write(set *secretSet) error {
	if err := k.files.writeJSON(k.path, set); err != nil {
		return fmt.Errorf("write %s: %w; free disk space, and make the directory writable for this user",
			k.path, UnwrapPathError(err))
	}
	return nil
}

// newSecretsCipher returns the AES-GCM cipher that protects the signing secrets in a cluster's
// catalog.
func newSecretsCipher(clusterSecret []byte) cipher.AEAD {
	key := deriveKey(clusterSecret, "seal")
	block, _ := aes.NewCipher(key[:]) // neither call fails with a 32-byte key
	aead, _ := cipher.NewGCMWithRandomNonce(block)
	return aead
}

// encrypt returns the set as encrypted JSON.
func (s *secretSet) encrypt(clusterSecret []byte) []byte {
	payload, _ := json.Marshal(s) // numbers and bytes always encode
	return newSecretsCipher(clusterSecret).Seal(nil, nil, payload, nil)
}

// newestKeyNumber returns the highest key number, or 0 if the set is empty.
func (s *secretSet) newestKeyNumber() uint32 {
	return slices.Max(slices.AppendSeq([]uint32{0}, maps.Keys(s.Secrets)))
}

// clone returns a set with its own, non-nil maps. The secrets' bytes are shared.
func (s *secretSet) clone() *secretSet {
	c := &secretSet{Format: FormatVersion, Secrets: map[uint32][]byte{}, RetireAt: map[uint32]int64{}}
	c.DecoySecret = s.DecoySecret
	maps.Copy(c.Secrets, s.Secrets)
	maps.Copy(c.RetireAt, s.RetireAt)
	return c
}
