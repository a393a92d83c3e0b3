package peer

import (
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"felix/netio/tcp"
)

// knockWait bounds a join request (a knock) and its response, which may hold a whole catalog.
const knockWait = 30 * time.Second

// A Door serves join requests from brokers that are not members.
type Door interface {
	// Secret returns the secret that the holder of a ticket must prove. The error is sent to unauthenticated callers.
	Secret(ticket string) ([]byte, error)
	// Open answers a caller that has proved the secret and holds the key with the given fingerprint.
	Open(ctx context.Context, ticket, key, from string, knock []byte) (answer any)
	// Denied is told of a caller that has proved nothing.
	Denied(from string, knock []byte)
}

// A Pass holds the address and credentials for a join request.
type Pass struct {
	Addr      string
	Ticket    string `json:",omitempty"`
	Secret    []byte
	Authority string `json:",omitempty"` // fingerprint of its certificate, where it is known
}

// ErrRefused is wrapped by the errors of a join request that a retry cannot fix.
var ErrRefused = errors.New("refused")

type envelope struct {
	Ticket  string `json:",omitempty"`
	Proof   []byte
	Refusal string          `json:",omitempty"`
	Body    json.RawMessage `json:",omitempty"`
}

// prove returns a proof of the secret that is bound to one side of this connection.
func prove(c *tcp.Conn, secret []byte, side string) []byte {
	state := c.State()
	bound, _ := state.ExportKeyingMaterial("felix join "+side, nil, sha256.Size) // TLS 1.3 always has it
	mac := hmac.New(sha256.New, secret)
	mac.Write(bound)
	return mac.Sum(nil)
}

// Knock sends a join request to another broker's Door and returns the fingerprint of that broker's key.
func (m *Mesh) Knock(ctx context.Context, p Pass, knock, answer any) (key string, err error) {
	body, err := json.Marshal(knock)
	if err != nil {
		return "", err
	}
	short, cancel := context.WithTimeout(ctx, greetWait)
	defer cancel()
	c, err := tcp.Dial(short, p.Addr, m.member.Load().tlsConfig(alpnJoin))
	if err != nil {
		return "", err
	}
	defer c.Close()
	defer time.AfterFunc(knockWait, func() { c.Close() }).Stop()
	defer context.AfterFunc(ctx, func() { c.Close() })()

	chain := c.Certificates()
	if signer := chain[len(chain)-1]; p.Authority != "" && Fingerprint(signer.Raw) != p.Authority {
		return "", fmt.Errorf("%w: the broker there is not of the cluster that the token is of; get another one with `felix "+
			"cluster invite`", ErrRefused)
	} else if p.Authority != "" {
		if _, err := (Authority{Cert: signer.Raw}).verify(chain[0], m.Now()); err != nil {
			return "", fmt.Errorf("%w: %w", ErrRefused, err)
		}
	}
	var reply envelope
	if err = writeJSON(c, envelope{Ticket: p.Ticket, Proof: prove(c, p.Secret, "guest"), Body: body}); err == nil {
		err = readJSON(c, maxFrameBytes, &reply)
	}
	switch {
	case err != nil:
		return "", err
	case reply.Refusal != "":
		return "", fmt.Errorf("%w: %.512s", ErrRefused, reply.Refusal)
	case !hmac.Equal(reply.Proof, prove(c, p.Secret, "host")):
		return "", fmt.Errorf("%w: %w", ErrRefused, errWrongSecret)
	}
	return Fingerprint(chain[0].RawSubjectPublicKeyInfo), json.Unmarshal(reply.Body, answer)
}

var errWrongSecret = errors.New("the two brokers have different secrets; copy the token or cluster_secret_file again")

// answer serves a knock. proved is called when its secret is right.
func (m *Mesh) answer(c *tcp.Conn, proved func()) error {
	var knock envelope
	if readJSON(c, maxGreetingBytes, &knock) != nil {
		return nil
	}
	secret, err := m.Door.Secret(knock.Ticket)
	if err == nil && !hmac.Equal(knock.Proof, prove(c, secret, "guest")) {
		err = errWrongSecret
	}
	reply := envelope{}
	if err == nil {
		proved()
		key := Fingerprint(c.Certificates()[0].RawSubjectPublicKeyInfo)
		reply.Proof = prove(c, secret, "host")
		reply.Body, err = json.Marshal(m.Door.Open(m.ctx, knock.Ticket, key, c.RemoteAddr().String(), knock.Body))
	}
	if err != nil {
		m.Door.Denied(c.RemoteAddr().String(), knock.Body)
		reply = envelope{Refusal: err.Error()}
	}
	_ = writeJSON(c, reply) // who has gone knocks again
	return err
}
