package client

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"felix/netio/wire"
)

// This file says who the client is, and keeps saying so on streams that outlive a token.

// WithToken is an API key, a token of felix or that of an identity provider. Without it the empty token is sent.
func WithToken(token string) Option {
	return func(c *config) error {
		c.token, c.renewsToken = func(context.Context) (string, error) { return token, nil }, false
		return nil
	}
}

// WithTokenFunc is a source of tokens of one principal. It is asked whenever a stream is opened, and once a second:
// open streams go on with a new token without a pause. It may be called from several goroutines at once and should
// answer from memory, as an oauth2.ReuseTokenSource does: publishes may wait for it.
func WithTokenFunc(token func(ctx context.Context) (string, error)) Option {
	return requiredOption(token != nil, "token function", func(c *config) { c.token, c.renewsToken = token, true })
}

// WithKeyFile takes an API key, or any other token, from a file. The file is read as often as WithTokenFunc says, so a
// mounted secret can be replaced while the program runs. An API key also says the tenant, unless WithTenant follows.
func WithKeyFile(path string) Option {
	read := func(context.Context) (string, error) {
		content, err := os.ReadFile(path)
		token := strings.TrimSpace(string(content))
		if err == nil && token == "" {
			err = fmt.Errorf("%s is empty; put an API key into it", path)
		}
		return token, err
	}
	return func(c *config) error {
		token, err := read(context.Background())
		if err != nil {
			return fmt.Errorf("key file: %w", err)
		}
		if head, _, ok := strings.Cut(token, "/"); ok && strings.HasPrefix(head, "fxk_") {
			c.tenant = head[len("fxk_"):]
		}
		return WithTokenFunc(read)(c)
	}
}

// WithCertificate shows the certificate and key of two PEM files, which are read for each new connection. Without a
// token the client is cert:SAN, by the first URI or DNS name of the certificate.
func WithCertificate(certFile, keyFile string) Option {
	return func(c *config) error {
		c.certificateFile = certFile
		c.certificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			pair, err := tls.LoadX509KeyPair(certFile, keyFile)
			if err != nil {
				return nil, fmt.Errorf("certificate %s with key %s: %w", certFile, keyFile, err)
			}
			return &pair, nil
		}
		_, err := c.certificate(nil)
		return err
	}
}

// As returns a client for somebody else, as a gateway needs one for each of its users. The options give the token, and
// perhaps tenant and namespace; all else is as with c. Where c has a QUIC connection the new client opens its streams
// on that one. Over TCP each stream is a connection anyway. Close it before c.
func (c *Client) As(ctx context.Context, opts ...Option) (*Client, error) {
	config := c.config
	config.token, config.certificate, config.parent = defaultConfig().token, nil, c
	config.certificateFile = ""
	return dial(ctx, strings.Join(c.addrs, ","), config, opts)
}

// errNoOwnToken keeps a client of As from being taken for the certificate of the connection that it borrows.
var errNoOwnToken = errors.New("a client of As needs a token of its own")

// token returns the current token.
func (c *Client) token(ctx context.Context) (string, error) {
	token, err := c.config.token(ctx)
	if err == nil && token == "" && c.config.parent != nil {
		err = errNoOwnToken
	}
	return token, err
}

// connectViaParent is connect for a client of As. The empty address stands for the lender's entry broker.
func (c *Client) connectViaParent(ctx context.Context, addr string) (*conn, error) {
	parent := c.config.parent
	b := parent.entry
	if addr != "" {
		b = cmp.Or(parent.brokerAt(addr), b)
	}
	parentConn, err := b.getConn(ctx)
	if err != nil {
		return nil, err
	}
	conn := c.newConn(parentConn.transport, parentConn.addr, parentConn.remote)
	if parentConn.transport == TCP {
		conn.dialTCP()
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
			conn.closeAsLost(fmt.Errorf("the connection that is shared has ended: %v", parentConn.cause))
		case <-conn.closed:
		case <-c.ctx.Done():
			conn.close(ErrClosed)
		}
	})
	return conn, nil
}

// A borrowedSession is the streams that a conn has on the session of another client.
type borrowedSession struct {
	session
	owner *conn
}

func (borrowedSession) connections() int { return 0 }

func (s borrowedSession) close() {
	for _, st := range s.owner.client.sharedStreams() {
		if st.conn == s.owner {
			st.abort()
		}
	}
}

// A sharedStream is a stream that the client uses besides its owner: to renew its token, or to end it with a
// borrowedSession. Its owner writes whole frames.
type sharedStream struct {
	transportStream
	conn           *conn
	writeMu        sync.Mutex
	token          string      // shown last; guarded by writing
	renewedAt      time.Time   // when; zero while it has its first token; guarded by writing
	closed         bool        // guarded by writing
	renewalPending atomic.Bool // a renewal is on its way
}

// trackStream lists a stream that has shown a token, where the client has a use for it.
func (c *conn) trackStream(raw transportStream, token string) transportStream {
	client := c.client
	if !client.config.renewsToken && client.config.parent == nil {
		return raw
	}
	s := &sharedStream{transportStream: raw, conn: c, token: token}
	client.mu.Lock()
	client.sharedStreamSet[s] = struct{}{}
	client.mu.Unlock()
	select {
	case <-c.closed: // before the stream was listed
		s.abort()
	default:
	}
	return s
}

func (c *Client) sharedStreams() []*sharedStream {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Collect(maps.Keys(c.sharedStreamSet))
}

func (s *sharedStream) Read(b []byte) (int, error) {
	n, err := s.transportStream.Read(b)
	if err != nil && !errors.Is(err, os.ErrDeadlineExceeded) {
		s.unregister()
	}
	return n, err
}

func (s *sharedStream) Write(b []byte) (int, error) {
	s.writeMu.Lock()
	defer s.writeMu.Unlock()
	return s.transportStream.Write(b)
}

func (s *sharedStream) Close() error {
	s.writeMu.Lock()
	defer s.writeMu.Unlock()
	s.closed = true
	return s.transportStream.Close()
}

func (s *sharedStream) abort() {
	s.unregister()
	s.transportStream.abort()
}

func (s *sharedStream) unregister() {
	c := s.conn.client
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.sharedStreamSet, s)
}

// renewToken shows a token that is new to the stream, or repeats a renewal. A failure is for its owner to find.
func (s *sharedStream) renewToken(token string) {
	defer s.renewalPending.Store(false)
	s.writeMu.Lock()
	defer s.writeMu.Unlock()
	if !s.closed && (s.token != token || !s.renewedAt.IsZero() && time.Since(s.renewedAt) > renewRepeatInterval) {
		s.token, s.renewedAt = token, time.Now()
		s.transportStream.Write(wire.AppendMessage(nil, &wire.Auth{TenantID: s.conn.client.config.tenant, Token: token}))
	}
}

// A renewal has no answer, and a broker may not have had the provider's newest key: so it is repeated.
const renewInterval, renewRepeatInterval = time.Second, 30 * time.Second

// renewTokenLoop has every open stream go on with the newest token. A stream that is full holds no other up.
func (c *Client) renewTokenLoop() {
	for failed := false; c.sleep(c.ctx, "", "", renewInterval) == nil; {
		streams := c.sharedStreams() // first, so that none has a newer token than this one
		token, err := c.token(c.callCtx)
		if err != nil && !failed {
			c.config.logger.Warn("client: no new token; open streams go on with the last one", "err", err)
		}
		if failed = err != nil; failed {
			continue
		}
		for _, s := range streams {
			if s.conn.features.Has(wire.FeatureTokenRenewal) && !s.renewalPending.Swap(true) {
				c.spawn(func() { s.renewToken(token) })
			}
		}
	}
}
