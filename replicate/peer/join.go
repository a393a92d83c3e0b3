package peer

import (
	"bytes"
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"strings"
	"time"

	"felix/core/silence"
	"felix/netio/tcp"
)

// joinTimeout limits the time without progress of a join request and its response, which may hold a whole catalog.
const joinTimeout = 30 * time.Second

// The labels that bind a proof of the join secret to the requester or to the responder, so that
// neither can replay the other's proof. They are part of the peer protocol.
const (
	proofLabelRequester = "guest"
	proofLabelResponder = "host"
)

// A JoinHandler serves join requests from brokers that are not yet members. Its methods are called
// concurrently.
type JoinHandler interface {
	// Secret returns the secret that the holder of a ticket must prove it knows. The text of an error
	// is sent to the unauthenticated requester. certified is true if the requester has presented a
	// peer certificate from a trusted authority.
	Secret(ticket string, certified bool) ([]byte, error)
	// HandleJoin returns the response to a request, after the requester has proved that it knows
	// the secret. keyFingerprint identifies the requester's public key, and remoteAddr is its
	// network address. The request is JSON, and the response is encoded as JSON.
	HandleJoin(ctx context.Context, ticket, keyFingerprint, remoteAddr string, request []byte) (response any)
	// OnAuthFailure reports a request that failed authentication. The request is untrusted.
	OnAuthFailure(remoteAddr string, request []byte)
}

// A JoinToken holds the address and credentials for a join request. Its JSON encoding is the content
// of an invitation token.
type JoinToken struct {
	// Addr is the host:port of a member's peer port.
	Addr string `json:"addr"`
	// InvitationID identifies the invitation. It is empty if Secret is the cluster's shared secret.
	InvitationID string `json:"ticket,omitempty"`
	Secret       []byte `json:"secret"`
	// AuthorityFingerprint is the fingerprint of the cluster's CA certificate. If it is set, the
	// responder must present a peer certificate from that CA.
	AuthorityFingerprint string `json:"authority,omitempty"`
}

// ErrJoinRejected is wrapped by the errors of a join request that a retry cannot fix.
var ErrJoinRejected = errors.New("rejected")

var errWrongSecret = errors.New(
	"the two brokers have different secrets; copy the token or cluster_secret_file again")

// A joinMessage is a join request or its response.
type joinMessage struct {
	InvitationID    string          `json:"ticket,omitempty"`    // only in a request
	SecretProof     []byte          `json:"proof"`               // see computeSecretProof
	RejectionReason string          `json:"rejection,omitempty"` // only in a response: why authentication failed
	Body            json.RawMessage `json:"body,omitempty"`      // defined by the JoinHandler
}

// computeSecretProof returns an HMAC that proves knowledge of secret without revealing it. The proof is
// valid only for one side of this TLS connection, which defeats replay and relay attacks.
func computeSecretProof(c *tcp.Conn, secret []byte, label string) []byte {
	state := c.State()
	// The export cannot fail with TLS 1.3.
	keyingMaterial, _ := state.ExportKeyingMaterial("felix join "+label, nil, sha256.Size)
	mac := hmac.New(sha256.New, secret)
	mac.Write(keyingMaterial)
	return mac.Sum(nil)
}

// Join sends request to the JoinHandler of the broker at token.Addr and decodes the result into
// response. It returns the fingerprint of that broker's key. It gives up after joinTimeout
// without progress. The error wraps ErrJoinRejected if either side fails to authenticate.
func (m *Mesh) Join(ctx context.Context, token JoinToken, request, response any) (key string, err error) {
	body, err := json.Marshal(request)
	if err != nil {
		return "", err
	}
	dialCtx, cancel := context.WithTimeout(ctx, handshakeTimeout)
	defer cancel()
	c, err := tcp.Dial(dialCtx, m.Network, token.Addr, m.identity.Load().tlsConfig(alpnJoin))
	if err != nil && strings.Contains(err.Error(), "no application protocol") { // crypto/tls has no sentinel
		return "", fmt.Errorf("%w; the address is not a peer port of felix", err)
	}
	if err != nil {
		return "", err
	}
	defer c.Close()
	timeout := time.AfterFunc(joinTimeout, func() { c.Close() })
	defer timeout.Stop()
	defer context.AfterFunc(ctx, func() { c.Close() })()

	chain := c.Certificates()
	if token.AuthorityFingerprint != "" {
		signer := chain[len(chain)-1]
		if Fingerprint(signer.Raw) != token.AuthorityFingerprint {
			return "", fmt.Errorf("%w: the broker does not belong to the cluster that issued the token, "+
				"or the cluster's CA was rotated since then; get a new token with `felix cluster invite`", ErrJoinRejected)
		}
		if err := (Authority{Cert: signer.Raw}).verifyPeerCert(chain[0], m.Now()); err != nil {
			return "", fmt.Errorf("%w: %w", ErrJoinRejected, err)
		}
	}
	proof := computeSecretProof(c, token.Secret, proofLabelRequester)
	if err := writeJSON(c, joinMessage{InvitationID: token.InvitationID, SecretProof: proof, Body: body}); err != nil {
		return "", err
	}
	var reply joinMessage
	err = readJSON(restartOnProgress(timeout, c), maxFrameBytes, &reply)
	switch {
	case err != nil:
		return "", err
	case reply.RejectionReason != "":
		return "", fmt.Errorf("%w: %.512s", ErrJoinRejected, reply.RejectionReason)
	case !hmac.Equal(reply.SecretProof, computeSecretProof(c, token.Secret, proofLabelResponder)):
		return "", fmt.Errorf("%w: %w", ErrJoinRejected, errWrongSecret)
	}
	return Fingerprint(chain[0].RawSubjectPublicKeyInfo), json.Unmarshal(reply.Body, response)
}

// serveJoin serves one join request. It calls onAuthenticated once the requester has proved that it
// knows the secret. It returns an error only if it rejected the request.
func (m *Mesh) serveJoin(c *tcp.Conn, timeout *time.Timer, onAuthenticated func()) error {
	var request joinMessage
	if readJSON(c, maxHandshakeBytes, &request) != nil {
		return nil
	}
	_, certErr := m.identity.Load().verify(c.Certificates()[0], m.Now())
	secret, err := m.JoinHandler.Secret(request.InvitationID, certErr == nil)
	if err == nil && !hmac.Equal(request.SecretProof, computeSecretProof(c, secret, proofLabelRequester)) {
		err = errWrongSecret
	}
	from := c.RemoteAddr().String()
	var reply joinMessage
	if err == nil {
		onAuthenticated()
		key := Fingerprint(c.Certificates()[0].RawSubjectPublicKeyInfo)
		reply.SecretProof = computeSecretProof(c, secret, proofLabelResponder)
		response := m.JoinHandler.HandleJoin(m.ctx, request.InvitationID, key, from, request.Body)
		reply.Body, err = json.Marshal(response)
	}
	if err != nil {
		m.JoinHandler.OnAuthFailure(from, request.Body)
		reply = joinMessage{RejectionReason: err.Error()}
	}
	var frame bytes.Buffer
	if writeJSON(&frame, reply) == nil {
		_, _ = io.Copy(c, restartOnProgress(timeout, &frame)) // a requester that misses the response retries
	}
	return err
}

// restartOnProgress returns a reader for r that restarts the timeout of a join while data is being read.
func restartOnProgress(timeout *time.Timer, r io.Reader) io.Reader {
	return &silence.Reader{From: r, OnProgress: func() { timeout.Reset(joinTimeout) }}
}
