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

// joinTimeout bounds a join request (a knock) and its response, which may hold a whole catalog.
const joinTimeout = 30 * time.Second

// A JoinHandler serves join requests from brokers that are not members.
type JoinHandler interface {
	// Secret returns the secret that the holder of a ticket must prove. The error is sent to unauthenticated callers.
	Secret(ticket string) ([]byte, error)
	// HandleJoin answers a caller that has proved the secret and holds the key with the given fingerprint.
	HandleJoin(ctx context.Context, ticket, key, from string, knock []byte) (answer any)
	// OnAuthFailure is told of a caller that has proved nothing.
	OnAuthFailure(from string, knock []byte)
}

// A JoinToken holds the address and credentials for a join request.
type JoinToken struct {
	Addr                 string `json:"addr"`
	Ticket               string `json:"ticket,omitempty"`
	Secret               []byte `json:"secret"`
	AuthorityFingerprint string `json:"authority,omitempty"` // fingerprint of its certificate, where it is known
}

// ErrJoinRejected is wrapped by the errors of a join request that a retry cannot fix.
var ErrJoinRejected = errors.New("refused")

type joinMessage struct {
	Ticket    string          `json:"ticket,omitempty"`
	Proof     []byte          `json:"proof"`
	Rejection string          `json:"rejection,omitempty"`
	Body      json.RawMessage `json:"body,omitempty"`
}

// computeProof returns a proof of the secret that is bound to one side of this connection.
func computeProof(c *tcp.Conn, secret []byte, side string) []byte {
	state := c.State()
	keyingMaterial, _ := state.ExportKeyingMaterial("felix join "+side, nil, sha256.Size) // TLS 1.3 always has it
	mac := hmac.New(sha256.New, secret)
	mac.Write(keyingMaterial)
	return mac.Sum(nil)
}

// Join sends a join request to another broker's Door and returns the fingerprint of that broker's key.
func (m *Mesh) Join(ctx context.Context, token JoinToken, request, response any) (key string, err error) {
	body, err := json.Marshal(request)
	if err != nil {
		return "", err
	}
	dialCtx, cancel := context.WithTimeout(ctx, handshakeTimeout)
	defer cancel()
	c, err := tcp.Dial(dialCtx, token.Addr, m.identity.Load().tlsConfig(alpnJoin))
	if err != nil {
		return "", err
	}
	defer c.Close()
	defer time.AfterFunc(joinTimeout, func() { c.Close() }).Stop()
	defer context.AfterFunc(ctx, func() { c.Close() })()

	chain := c.Certificates()
	if signer := chain[len(chain)-1]; token.AuthorityFingerprint != "" && Fingerprint(signer.Raw) != token.AuthorityFingerprint {
		return "", fmt.Errorf("%w: the broker there is not of the cluster that the token is of; get another one with `felix "+
			"cluster invite`", ErrJoinRejected)
	} else if token.AuthorityFingerprint != "" {
		if _, err := (Authority{Cert: signer.Raw}).verify(chain[0], m.Now()); err != nil {
			return "", fmt.Errorf("%w: %w", ErrJoinRejected, err)
		}
	}
	var reply joinMessage
	if err = writeJSON(c, joinMessage{Ticket: token.Ticket, Proof: computeProof(c, token.Secret, "guest"), Body: body}); err == nil {
		err = readJSON(c, maxFrameBytes, &reply)
	}
	switch {
	case err != nil:
		return "", err
	case reply.Rejection != "":
		return "", fmt.Errorf("%w: %.512s", ErrJoinRejected, reply.Rejection)
	case !hmac.Equal(reply.Proof, computeProof(c, token.Secret, "host")):
		return "", fmt.Errorf("%w: %w", ErrJoinRejected, errWrongSecret)
	}
	return Fingerprint(chain[0].RawSubjectPublicKeyInfo), json.Unmarshal(reply.Body, response)
}

var errWrongSecret = errors.New("the two brokers have different secrets; copy the token or cluster_secret_file again")

// serveJoin serves a knock. proved is called when its secret is right.
func (m *Mesh) serveJoin(c *tcp.Conn, onAuthenticated func()) error {
	var request joinMessage
	if readJSON(c, maxHandshakeBytes, &request) != nil {
		return nil
	}
	secret, err := m.JoinHandler.Secret(request.Ticket)
	if err == nil && !hmac.Equal(request.Proof, computeProof(c, secret, "guest")) {
		err = errWrongSecret
	}
	reply := joinMessage{}
	if err == nil {
		onAuthenticated()
		key := Fingerprint(c.Certificates()[0].RawSubjectPublicKeyInfo)
		reply.Proof = computeProof(c, secret, "host")
		reply.Body, err = json.Marshal(m.JoinHandler.HandleJoin(m.ctx, request.Ticket, key, c.RemoteAddr().String(), request.Body))
	}
	if err != nil {
		m.JoinHandler.OnAuthFailure(c.RemoteAddr().String(), request.Body)
		reply = joinMessage{Rejection: err.Error()}
	}
	_ = writeJSON(c, reply) // who has gone knocks again
	return err
}
