package auth

import (
	"crypto/hmac"
	"crypto/rand"
	"crypto/subtle"
	"encoding/base64"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/xdg-go/scram"

	"felix/broker/rbac"
)

// This file authenticates users by their passwords; see "Users" in the package comment.

const (
	// maxSCRAMMessageBytes limits a client's message, and with it the memory of an unfinished exchange.
	maxSCRAMMessageBytes = 2 << 10
	// maxPasswordBytes limits a password that the broker salts.
	maxPasswordBytes = 1 << 10
)

var scramHashes = map[string]scram.HashGeneratorFcn{rbac.SCRAMSHA256: scram.SHA256, rbac.SCRAMSHA512: scram.SHA512}

// A UserLogin is the claim to be a user, with a password or with the result of a SCRAMExchange.
type UserLogin struct {
	Name     string
	Password string

	usedSCRAM bool
	provenKey []byte // the StoredKey whose password the client has proved to know; nil after a wrong proof
}

// errWrongPassword omits the name, because it could be a secret in the wrong field.
var errWrongPassword = unauthenticatedf("the user name or the password is wrong")

// SaltPassword returns a credential for each mechanism. They share a random salt; see rbac.User.HasOnePassword. The
// error wraps rbac.ErrInvalid.
func SaltPassword(password string) (map[string]rbac.SCRAMCredential, error) {
	if password == "" || len(password) > maxPasswordBytes {
		return nil, fmt.Errorf("%w password: it has %d bytes; use 1 to %d",
			rbac.ErrInvalid, len(password), maxPasswordBytes)
	}
	credentials := make(map[string]rbac.SCRAMCredential)
	var random [32]byte
	rand.Read(random[:])
	for mechanism := range scramHashes {
		c := rbac.SCRAMCredential{Iterations: rbac.MinSCRAMIterations, Salt: javaSalt(random[:])}
		keys, err := deriveKeys(mechanism, password, c)
		if err != nil {
			return nil, err
		}
		c.StoredKey, c.ServerKey = keys.StoredKey, keys.ServerKey
		credentials[mechanism] = c
	}
	return credentials, nil
}

// deriveKeys salts a password with the parameters of c. Like Kafka, it does not normalize the password.
func deriveKeys(mechanism, password string, c rbac.SCRAMCredential) (scram.StoredCredentials, error) {
	client, err := scramHashes[mechanism].NewClientUnprepped("", password, "")
	if err != nil {
		return scram.StoredCredentials{}, err
	}
	return client.GetStoredCredentialsWithError(scram.KeyFactors{Salt: string(c.Salt), Iters: c.Iterations})
}

// CredentialFromSaltedPassword returns the credential for a password that a client has salted. A salted password
// suffices to log in, so the result does not contain it. The error wraps rbac.ErrInvalid.
func CredentialFromSaltedPassword(
	mechanism string, iterations int, salt, saltedPassword []byte,
) (rbac.SCRAMCredential, error) {
	newHash, isKnown := scramHashes[mechanism]
	if !isKnown || len(saltedPassword) != newHash().Size() {
		return rbac.SCRAMCredential{}, fmt.Errorf("%w salted password: %d bytes are not a hash of mechanism %q",
			rbac.ErrInvalid, len(saltedPassword), mechanism)
	}
	return rbac.SCRAMCredential{
		Iterations: iterations, Salt: slices.Clone(salt),
		StoredKey: hashOf(newHash, hmacOf(newHash, saltedPassword, "Client Key")),
		ServerKey: hmacOf(newHash, saltedPassword, "Server Key"),
	}, nil
}

func hmacOf(newHash scram.HashGeneratorFcn, key []byte, text string) []byte {
	mac := hmac.New(newHash, key)
	mac.Write([]byte(text))
	return mac.Sum(nil)
}

func hashOf(newHash scram.HashGeneratorFcn, data []byte) []byte {
	h := newHash()
	h.Write(data)
	return h.Sum(nil)
}

// verifyUser checks a login against the user's current credentials. It is faster for an unknown user, which the
// passwordLimiter hides.
func verifyUser(t *rbac.Tenant, login *UserLogin) (*Credential, error) {
	user, key := t.Users[login.Name], login.provenKey
	mechanisms := user.Mechanisms()
	if !login.usedSCRAM && len(mechanisms) > 0 && len(login.Password) <= maxPasswordBytes {
		strongest := slices.Max(mechanisms)
		keys, err := deriveKeys(strongest, login.Password, user.Credentials[strongest])
		if err != nil {
			return nil, errWrongPassword
		}
		key = keys.StoredKey
	}
	for _, mechanism := range mechanisms {
		if hmac.Equal(user.Credentials[mechanism].StoredKey, key) {
			principal := rbac.UserSubjectPrefix + login.Name
			identity := rbac.Identity{Principal: principal, AuthenticatedBy: principal}
			return &Credential{Kind: KindPassword, Identity: identity}, nil
		}
	}
	return nil, errWrongPassword
}

// A SCRAMExchange is the server's side of an exchange of RFC 5802 after the client's first message. It is not safe
// for concurrent use.
type SCRAMExchange struct {
	// Challenge is the response to the client's first message.
	Challenge string

	conversation *scram.ServerConversation
	newHash      scram.HashGeneratorFcn
	clientFirst  string
	user         string
	credential   rbac.SCRAMCredential
}

// errMalformedSCRAM replaces the library's errors, which quote the client's message.
var errMalformedSCRAM = errors.New("the SCRAM message is malformed or too long, " +
	"requires channel binding, or has an authorization ID other than the user name")

// BeginSCRAM starts an exchange with the client's first message. The function resolve maps the name in the message
// to a tenant and a user. BeginSCRAM does not reveal whether they exist, and does no expensive work.
func (a *Sessions) BeginSCRAM(
	mechanism, message string, resolve func(name string) (tenant, user string),
) (*SCRAMExchange, error) {
	x := &SCRAMExchange{newHash: scramHashes[mechanism], clientFirst: message}
	if x.newHash == nil || len(message) > maxSCRAMMessageBytes {
		return nil, errMalformedSCRAM
	}
	server, err := x.newHash.NewServer(func(name string) (scram.StoredCredentials, error) {
		var tenant string
		tenant, x.user = resolve(name)
		a.viewTenant(tenant, func(t *rbac.Tenant) { x.credential = a.config.credentialOrDecoy(t, x.user, mechanism) })
		c := x.credential
		factors := scram.KeyFactors{Salt: string(c.Salt), Iters: c.Iterations}
		return scram.StoredCredentials{KeyFactors: factors, StoredKey: c.StoredKey, ServerKey: c.ServerKey}, nil
	})
	if err != nil {
		return nil, err
	}
	x.conversation = server.NewConversation()
	x.Challenge, err = x.conversation.Step(message)
	if actAs := x.conversation.AuthzID(); err != nil || actAs != "" && actAs != x.conversation.Username() {
		return nil, errMalformedSCRAM
	}
	return x, nil
}

// Finish checks the client's final message. It returns a login for Sessions.Open, which rejects it if the proof was
// wrong. The client may get the response only after Open has succeeded.
func (x *SCRAMExchange) Finish(message string) (login *UserLogin, response string) {
	login = &UserLogin{Name: x.user, usedSCRAM: true}
	if len(message) > maxSCRAMMessageBytes {
		return login, ""
	}
	response, err := x.conversation.Step(message)
	isValid := err == nil && x.conversation.Valid()
	if !isValid {
		response, isValid = x.finishWithRepeatedNonce(message)
	}
	if isValid {
		login.provenKey = x.credential.StoredKey
	}
	return login, response
}

// finishWithRepeatedNonce checks the final message of librdkafka before version 2.6.1, which sends the client's nonce
// twice. Kafka accepts that, and the library does not. The proof still covers the server's nonce.
func (x *SCRAMExchange) finishWithRepeatedNonce(message string) (response string, isValid bool) {
	first := strings.Split(x.clientFirst, ",") // the library has found at least four fields
	header := first[0] + "," + first[1] + ","
	nonce, _, _ := strings.Cut(strings.TrimPrefix(x.Challenge, "r="), ",")
	withoutProof := "c=" + base64.StdEncoding.EncodeToString([]byte(header)) + "," + first[3] + nonce
	encodedProof, matches := strings.CutPrefix(message, withoutProof+",p=")
	proof, err := base64.StdEncoding.DecodeString(encodedProof)
	if !matches || err != nil || len(proof) != len(x.credential.StoredKey) {
		return "", false
	}
	signed := x.clientFirst[len(header):] + "," + x.Challenge + "," + withoutProof
	clientKey := hmacOf(x.newHash, x.credential.StoredKey, signed)
	subtle.XORBytes(clientKey, clientKey, proof)
	if !hmac.Equal(hashOf(x.newHash, clientKey), x.credential.StoredKey) {
		return "", false
	}
	return "v=" + base64.StdEncoding.EncodeToString(hmacOf(x.newHash, x.credential.ServerKey, signed)), true
}
