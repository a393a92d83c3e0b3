package rbac

import (
	"crypto/sha256"
	"crypto/sha512"
	"fmt"
	"maps"
	"regexp"
	"slices"
)

// UserSubjectPrefix begins the principal of a User.
const UserSubjectPrefix = "user:"

// The SASL mechanisms for which a User can have a credential.
const (
	SCRAMSHA256 = "SCRAM-SHA-256"
	SCRAMSHA512 = "SCRAM-SHA-512"
)

// Limits of users. The range of iterations is Kafka's. Its upper end limits the cost of a login with SASL PLAIN.
const (
	MaxUsers           = 1_000 // per tenant
	MinSCRAMIterations = 4096
	MaxSCRAMIterations = 16384
	maxSaltBytes       = 128
)

// scramKeyBytes is the size of the keys of each mechanism.
var scramKeyBytes = map[string]int{SCRAMSHA256: sha256.Size, SCRAMSHA512: sha512.Size}

// A User logs in with a name and a password. Its principal is user:NAME.
//
// A Change adds or replaces the credentials that it lists, and keeps the others. With Remove, it removes the
// credentials of the listed mechanisms, or all credentials if it lists none. A user exists while it has a credential.
// See also Tenant.withOtherMechanism.
type User struct {
	Name        string                     `json:"name"`
	Credentials map[string]SCRAMCredential `json:"credentials,omitempty"` // by mechanism
	// Revision is set by the broker when a credential is replaced or removed. Earlier sessions are revoked.
	Revision uint64 `json:"revision,omitempty"`
}

// A SCRAMCredential is a salted password as a server stores it (RFC 5802, section 3).
type SCRAMCredential struct {
	Iterations int    `json:"iterations,omitempty"`
	Salt       []byte `json:"salt,omitempty"`
	StoredKey  []byte `json:"stored_key,omitempty"`
	ServerKey  []byte `json:"server_key,omitempty"`
}

var userNamePattern = regexp.MustCompile(`^[A-Za-z0-9_.@+-]{1,128}$`)

// CheckUserName returns an error that wraps ErrInvalid unless name is a valid name for a User.
func CheckUserName(name string) error {
	if !userNamePattern.MatchString(name) {
		return fmt.Errorf("%w user name %.80q: use 1 to 128 letters, digits and the characters - _ . @ +",
			ErrInvalid, name)
	}
	return nil
}

// Mechanisms returns the sorted mechanisms of the user's credentials, except those that are disabled.
func (u User) Mechanisms() []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(u.Credentials)), func(mechanism string) bool {
		c := u.Credentials[mechanism]
		return c.equal(c.Disabled(mechanism))
	})
}

// HasOnePassword reports whether the user has credentials for both mechanisms that were made together from one
// password, as their common salt shows.
func (u User) HasOnePassword() bool {
	return len(u.Credentials) > 1 && slices.Equal(u.Credentials[SCRAMSHA256].Salt, u.Credentials[SCRAMSHA512].Salt)
}

// Disabled returns the credential with keys of zeros, which no password matches. Every build can store it.
func (c SCRAMCredential) Disabled(mechanism string) SCRAMCredential {
	c.StoredKey = make([]byte, scramKeyBytes[mechanism])
	c.ServerKey = c.StoredKey
	return c
}

// withOtherMechanism extends a change of a user, so that an old password does not stay valid through another mechanism.
// Replacing a credential disables the user's other credential. Removing one removes the user, unless the other is
// enabled and was set separately.
func (t *Tenant) withOtherMechanism(c Change) Change {
	if c.User == nil || len(c.User.Credentials) != 1 {
		return c
	}
	listed, other := SCRAMSHA256, SCRAMSHA512
	if _, ok := c.User.Credentials[other]; ok {
		listed, other = other, listed
	}
	existing := t.Users[c.User.Name]
	enabled := existing.Mechanisms()
	hasListed, hasOther := slices.Contains(enabled, listed), slices.Contains(enabled, other)
	switch {
	case c.Remove && (!hasOther || hasListed && existing.HasOnePassword()):
		c.User = &User{Name: existing.Name}
	case !c.Remove && hasListed && hasOther:
		c.User = &User{Name: existing.Name, Credentials: map[string]SCRAMCredential{
			listed: c.User.Credentials[listed], other: existing.Credentials[other].Disabled(other),
		}}
	}
	return c
}

// check validates the user of a Change.
func (u *User) check(remove bool) error {
	if err := CheckUserName(u.Name); err != nil {
		return err
	}
	if !remove && (u.Name == "." || u.Name == "..") {
		return fmt.Errorf("%w user name %q: it has a special meaning in URLs; use another name", ErrInvalid, u.Name)
	}
	bad := func(format string, args ...any) error {
		return fmt.Errorf("%w credential of user %q: %s", ErrInvalid, u.Name, fmt.Sprintf(format, args...))
	}
	if len(u.Credentials) == 0 && !remove {
		return bad("it is missing; give a password or a salted credential")
	}
	for _, mechanism := range slices.Sorted(maps.Keys(u.Credentials)) {
		c, keyBytes := u.Credentials[mechanism], scramKeyBytes[mechanism]
		switch {
		case keyBytes == 0:
			return bad("the mechanism is %.40q; use %s or %s", mechanism, SCRAMSHA256, SCRAMSHA512)
		case remove:
		case c.Iterations < MinSCRAMIterations || c.Iterations > MaxSCRAMIterations:
			return bad("it has %d iterations; use %d to %d", c.Iterations, MinSCRAMIterations, MaxSCRAMIterations)
		case len(c.Salt) == 0 || len(c.Salt) > maxSaltBytes:
			return bad("the salt has %d bytes; use 1 to %d", len(c.Salt), maxSaltBytes)
		case len(c.StoredKey) != keyBytes || len(c.ServerKey) != keyBytes:
			return bad("the keys have %d and %d bytes; %s needs %d each",
				len(c.StoredKey), len(c.ServerKey), mechanism, keyBytes)
		}
	}
	return nil
}

// hasCredentials reports whether the user exists and has the credentials that a Change lists. For a removal, only
// their mechanisms count.
func (t *Tenant) hasCredentials(u *User, remove bool) bool {
	existing, exists := t.Users[u.Name]
	for mechanism, c := range u.Credentials {
		stored, ok := existing.Credentials[mechanism]
		if !ok || !remove && !stored.equal(c) {
			return false
		}
	}
	return exists
}

func (c SCRAMCredential) equal(other SCRAMCredential) bool {
	return c.Iterations == other.Iterations && slices.Equal(c.Salt, other.Salt) &&
		slices.Equal(c.StoredKey, other.StoredKey) && slices.Equal(c.ServerKey, other.ServerKey)
}

// withChange returns the user after a change. It does not modify the credentials of u, which snapshots share.
func (u User) withChange(change *User, remove bool, revision uint64) User {
	next := User{Name: change.Name, Revision: u.Revision}
	if remove || u.Revision == 0 {
		next.Revision = revision
	}
	for mechanism, c := range u.Credentials {
		_, isListed := change.Credentials[mechanism]
		if isListed {
			next.Revision = revision
		} else if len(change.Credentials) > 0 {
			setEntry(&next.Credentials, mechanism, c)
		}
	}
	if !remove {
		for mechanism, c := range change.Credentials {
			setEntry(&next.Credentials, mechanism, c)
		}
	}
	return next
}

// iterations returns the iteration count of each mechanism. The audit trail shows nothing else of a credential.
func (u User) iterations() map[string]int {
	counts := make(map[string]int)
	for _, mechanism := range u.Mechanisms() {
		counts[mechanism] = u.Credentials[mechanism].Iterations
	}
	return counts
}

// describeUserChange implements DescribeForAudit for a change of a user.
func (t *Tenant) describeUserChange(c *Change) (action, object string, before, after any) {
	existing, exists := t.Users[c.User.Name]
	next := existing.withChange(c.User, c.Remove, t.Revision)
	object = UserSubjectPrefix + c.User.Name
	switch {
	case !exists:
		return "add_user", object, nil, next.iterations()
	case len(next.Credentials) == 0:
		return "remove_user", object, existing.iterations(), nil
	}
	return "change_user", object, existing.iterations(), next.iterations()
}
