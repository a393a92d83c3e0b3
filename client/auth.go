package client

import (
	"cmp"
	"context"
	"crypto/tls"
	"encoding/base64"
	"errors"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"felix/netio/sockets"
	"felix/netio/wire"
)

// This file implements credentials, token renewal on open streams, and Client.As.

// WithToken authenticates with a fixed token: an API key, a token issued by felix, or a token from
// an identity provider. By default the client sends an empty token.
func WithToken(token string) IdentityOption {
	return optionFunc(func(c *config) error {
		c.getToken, c.renewsToken = func(context.Context) (string, error) { return token, nil }, false
		return nil
	})
}

// WithPassword authenticates as a user of the client's tenant, which `felix user set` or Kafka's tools have created.
// The password is sent to the broker inside TLS.
func WithPassword(user, password string) IdentityOption {
	// This is the format of rbac.FormatPassword, which this package cannot import.
	return WithToken("fxu_" + base64.StdEncoding.EncodeToString([]byte(user+":"+password)))
}

// WithTokenFunc authenticates with tokens from a function, which must always return tokens for the
// same principal. The client calls it whenever it opens a transport stream and once a second, and
// switches open streams to a new token without interruption.
//
// The function may be called concurrently. Publishes may wait for it, so it should return a cached
// token, as an oauth2.ReuseTokenSource does.
func WithTokenFunc(token func(ctx context.Context) (string, error)) IdentityOption {
	return requiredOption(token != nil, "token function", func(c *config) { c.getToken, c.renewsToken = token, true })
}

// WithKeyFile authenticates with an API key or another token that is read from a file. The file is
// reread whenever the client opens a transport stream and once a second, so a mounted secret can be
// rotated while the program runs. An API key also sets the tenant, unless a later WithTenant
// overrides it. Dial fails if the file is unreadable or empty.
func WithKeyFile(path string) IdentityOption {
	read := func(context.Context) (string, error) {
		content, err := os.ReadFile(path)
		token := strings.TrimSpace(string(content))
		if err == nil && token == "" {
			err = fmt.Errorf("%s is empty; put an API key into it", path)
		}
		return token, err
	}
	return optionFunc(func(c *config) error {
		token, err := read(context.Background())
		if err != nil {
			return fmt.Errorf("key file: %w", err)
		}
		if head, _, ok := strings.Cut(token, "/"); ok && strings.HasPrefix(head, "fxk_") {
			c.tenant = head[len("fxk_"):]
		}
		return WithTokenFunc(read).apply(c)
	})
}

// WithCertificate presents a TLS client certificate, loaded from two PEM files that are reread for
// each new connection. If no token is configured, the client's principal is cert:SAN, where SAN is
// the first URI or DNS name in the certificate. Dial fails if the files cannot be loaded.
func WithCertificate(certFile, keyFile string) Option {
	return optionFunc(func(c *config) error {
		c.certificateFile = certFile
		c.getCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			pair, err := tls.LoadX509KeyPair(certFile, keyFile)
			if err != nil {
				return nil, fmt.Errorf("certificate %s with key %s: %w", certFile, keyFile, err)
			}
			return &pair, nil
		}
		_, err := c.getCertificate(nil)
		return err
	})
}

// As returns a new client that authenticates as a different principal, for example one per user of
// a gateway. opts must supply a token and may set the name, tenant and namespace; all other settings
// are inherited from c. The new client shares c's QUIC connections. Over TCP it opens its own
// connections.
//
// As blocks like Dial until the new client has authenticated. Close the new client before c.
func (c *Client) As(ctx context.Context, opts ...IdentityOption) (*Client, error) {
	config := c.config
	config.getToken, config.getCertificate, config.parent = defaultConfig(config.network).getToken, nil, c
	config.certificateFile = ""
	return dial(ctx, strings.Join(c.dialAddrs, ","), config, opts)
}

// errAsRequiresToken prevents a client created by As from being authenticated by the certificate of
// its parent's connection.
var errAsRequiresToken = errors.New("a client created by As requires its own token")

// token returns the current token.
func (c *Client) token(ctx context.Context) (string, error) {
	token, err := c.config.getToken(ctx)
	if err == nil && token == "" && c.config.parent != nil {
		err = errAsRequiresToken
	}
	return token, err
}

// connectViaParent implements connect for a client created by As. It reuses the parent's QUIC
// connection, or dials the same peer over TCP. An empty addr selects the parent's entry broker.
func (c *Client) connectViaParent(ctx context.Context, addr string) (*conn, error) {
	parent := c.config.parent
	b := parent.entryBroker
	if addr != "" {
		b = cmp.Or(parent.brokerAt(addr), b)
	}
	parentConn, err := b.getConn(ctx)
	if err != nil {
		return nil, err
	}
	conn := c.newConn(parentConn.transport, parentConn.addr, parentConn.remoteAddr)
	if parentConn.transport == TCP {
		conn.initTCPSession()
	} else {
		conn.session = borrowedSession{parentConn.session, conn}
	}
	if err := conn.open(ctx); err != nil {
		conn.close(err)
		return nil, err
	}
	c.spawn(func() {
		select {
		case <-parentConn.closed:
			conn.closeAsLost(fmt.Errorf("shared connection closed: %v", parentConn.closeCause))
		case <-conn.closed:
		case <-c.ctx.Done():
			conn.close(ErrClosed)
		}
	})
	return conn, nil
}

// A borrowedSession opens streams on the session of the parent client (see Client.As). Closing it
// aborts only the streams of conn and leaves the parent's session open.
type borrowedSession struct {
	transportSession
	conn *conn
}

func (borrowedSession) connectionCount() int { return 0 }

func (s borrowedSession) close() {
	for _, st := range s.conn.client.trackedStreams() {
		if st.conn == s.conn {
			st.abort()
		}
	}
}

// A trackedStream wraps a transport stream so that the client can access it concurrently with the
// stream's owner, either to renew its token or to abort it when a borrowedSession closes. The owner
// must write only complete frames, so that a renewal cannot split a frame.
type trackedStream struct {
	transportStream
	conn           *conn
	writeMu        sockets.Mutex
	token          string      // most recently sent token; guarded by writeMu
	renewedAt      time.Time   // time of the last renewal, or zero; guarded by writeMu
	closed         bool        // guarded by writeMu
	renewalPending atomic.Bool // a renewToken call is running
}

// trackStream wraps an authenticated stream in a trackedStream and registers it, if the client
// renews tokens or was created by As. Otherwise it returns raw.
func (c *conn) trackStream(raw transportStream, token string) transportStream {
	client := c.client
	if !client.config.renewsToken && client.config.parent == nil {
		return raw
	}
	s := &trackedStream{transportStream: raw, conn: c, token: token}
	s.writeMu.Init(client.config.network.InMemory())
	client.mu.Lock()
	client.trackedStreamSet[s] = struct{}{}
	client.mu.Unlock()
	select {
	case <-c.closed: // the conn was closed before the stream was registered
		s.abort()
	default:
	}
	return s
}

func (c *Client) trackedStreams() []*trackedStream {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Collect(maps.Keys(c.trackedStreamSet))
}

func (s *trackedStream) Read(b []byte) (int, error) {
	n, err := s.transportStream.Read(b)
	if err != nil && !errors.Is(err, os.ErrDeadlineExceeded) {
		s.unregister()
	}
	return n, err
}

func (s *trackedStream) Write(b []byte) (int, error) {
	s.writeMu.Lock()
	defer s.writeMu.Unlock()
	return s.transportStream.Write(b)
}

func (s *trackedStream) Close() error {
	s.writeMu.Lock()
	defer s.writeMu.Unlock()
	s.closed = true
	return s.transportStream.Close()
}

func (s *trackedStream) abort() {
	s.unregister()
	s.transportStream.abort()
}

func (s *trackedStream) unregister() {
	c := s.conn.client
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.trackedStreamSet, s)
}

// renewToken sends token if it differs from the stream's current token, or if the last renewal is
// older than tokenResendInterval. Write errors are ignored, because the stream's owner detects the
// failure.
func (s *trackedStream) renewToken(token string) {
	defer s.renewalPending.Store(false)
	s.writeMu.Lock()
	defer s.writeMu.Unlock()
	if !s.closed && (s.token != token || !s.renewedAt.IsZero() && time.Since(s.renewedAt) > tokenResendInterval) {
		s.token, s.renewedAt = token, time.Now()
		s.transportStream.Write(wire.AppendMessage(nil, &wire.Auth{TenantID: s.conn.client.config.tenant, Token: token}))
	}
}

// tokenPollInterval is how often the client calls its token function. tokenResendInterval is how
// often a renewed token is sent again. Resending is needed because the broker does not acknowledge
// a renewal, and may have ignored it for lack of the identity provider's newest signing key.
const tokenPollInterval, tokenResendInterval = time.Second, 30 * time.Second

// renewTokenLoop sends the newest token on every open stream until the client closes. Each renewal
// runs in its own goroutine, so that a blocked stream does not delay the others.
func (c *Client) renewTokenLoop() {
	for failed := false; c.sleep(c.ctx, "", "", tokenPollInterval) == nil; {
		// List first, so that no stream has a newer token than the one fetched.
		streams := c.trackedStreams()
		token, err := c.token(c.callCtx)
		if err != nil && !failed {
			c.config.logger.Warn("client: token refresh failed; open streams keep the previous token", "err", err)
		}
		failed = err != nil
		if failed {
			continue
		}
		for _, s := range streams {
			if !s.renewalPending.Swap(true) {
				c.spawn(func() { s.renewToken(token) })
			}
		}
	}
}
