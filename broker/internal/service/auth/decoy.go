package auth

import (
	"crypto/hkdf"
	"crypto/sha256"
	"fmt"
	"math/big"
	"regexp"
	"slices"

	"felix/broker/rbac"
)

// Kafka's Java tools generate a salt as a random number of 130 bits in base 36; see their class ScramFormatter.
const (
	javaSaltBits = 130
	javaSaltBase = 36
)

var javaSaltPattern = regexp.MustCompile(`^[0-9a-z]{20,26}$`)

// javaSalt converts at least 17 random bytes to a salt in the form of Kafka's Java tools.
func javaSalt(random []byte) []byte {
	n := new(big.Int).SetBytes(random)
	return n.Rsh(n, uint(8*len(random)-javaSaltBits)).Append(nil, javaSaltBase)
}

// credentialOrDecoy returns a user's credential. If there is none, it returns a credential that no password matches.
// That decoy has the form of another user's credential, and the same salt on every broker and at every attempt. It is
// computed in both cases, so that they take the same time.
func (c *Config) credentialOrDecoy(t *rbac.Tenant, name, mechanism string) rbac.SCRAMCredential {
	var secret []byte
	if c.DecoySecret != nil {
		secret = c.DecoySecret()
	}
	derive := func(purpose string, sizeBytes int) []byte {
		label := fmt.Sprintf("felix decoy %q %q %s", t.Name, name, purpose)
		random, _ := hkdf.Key(sha256.New, secret, nil, label, sizeBytes) // cannot fail for the length of a salt
		return random
	}
	user := chooseModel(t, mechanism, derive("model", sha256.Size/2))
	model, hasModel := user.Credentials[mechanism]
	purpose := mechanism
	if !hasModel || user.HasOnePassword() {
		purpose = "salt"
	}
	decoy := rbac.SCRAMCredential{
		Iterations: max(model.Iterations, rbac.MinSCRAMIterations), Salt: javaSalt(derive(purpose, sha256.Size)),
	}
	if hasModel && !javaSaltPattern.Match(model.Salt) {
		decoy.Salt = derive(purpose, len(model.Salt))
	}
	decoy = decoy.Disabled(mechanism)
	if stored, exists := t.Users[name].Credentials[mechanism]; exists {
		return stored
	}
	return decoy
}

// chooseModel returns a pseudorandom user with a credential for the mechanism, or the zero User. Decoys then have each
// form as often as users do. It uses rendezvous hashing, so that a new user changes few decoys.
func chooseModel(t *rbac.Tenant, mechanism string, seed []byte) (model rbac.User) {
	var highest [sha256.Size]byte
	input := slices.Clone(seed)
	for name, user := range t.Users {
		input = append(input[:len(seed)], name...)
		score := sha256.Sum256(input)
		if _, exists := user.Credentials[mechanism]; exists && slices.Compare(score[:], highest[:]) > 0 {
			model, highest = user, score
		}
	}
	return model
}
