package client

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"felix/broker"
	"felix/broker/brokertest"
	"felix/broker/rbac"
	"felix/broker/unstable"
	"felix/netio/memnet"
)

// An authBroker is a broker that requires tokens and has the tenant acme.
type authBroker struct {
	*broker.Broker
	t    *testing.T
	over Transport
}

func withTokens(t *testing.T, config broker.Config, test func(*testing.T, authBroker)) {
	t.Parallel()
	config.Auth, config.Cores = broker.AuthTokens, 1
	for _, transport := range []Transport{TCP, QUIC} {
		memnet.Run(t, transport.String(), func(t *testing.T) {
			b, err := brokertest.Start(within(t), config)
			check(t, err)
			t.Cleanup(func() { b.Close() })
			_, _, err = unstable.Catalog(b).CreateTenant(within(t), "acme", "")
			check(t, err)
			test(t, authBroker{b, t, transport})
		})
	}
}

func (b authBroker) change(c rbac.Change) {
	b.t.Helper()
	_, err := unstable.Catalog(b).Access.Change(within(b.t), rbac.Identity{Root: true}, "acme", c)
	check(b.t, err)
}

// key creates an API key with a role, or rotates its secret. After a rotation only the previous
// secret remains valid too.
func (b authBroker) key(name, role string) string {
	text := rbac.FormatKey("acme", name, sha256.Sum256([]byte(rand.Text())))
	hash := sha256.Sum256([]byte(text))
	b.change(rbac.Change{Key: &rbac.APIKey{Name: name, Hash: hash[:], PreviousExpiresUnix: time.Now().Add(time.Hour).Unix()}})
	b.change(rbac.Change{RoleBinding: &rbac.RoleBinding{User: "key:" + name, Role: "role:" + role}})
	return text
}

func (b authBroker) dial(options ...Option) *Client {
	b.t.Helper()
	c, err := Dial(within(b.t), b.Addr().String(), append(options, WithCAFile(b.CAFile()), WithTransport(b.over))...)
	check(b.t, err)
	b.t.Cleanup(func() { c.Close() })
	return c
}

// Open streams of every kind switch to the rotated key, and so survive the revocation of their
// original secret.
func TestOpenStreamsUseRotatedKey(t *testing.T) {
	withTokens(t, broker.Config{AutoCreateOnRead: true}, func(t *testing.T, b authBroker) {
		ctx, file := within(t), filepath.Join(t.TempDir(), "key")
		rotate := func() string {
			key := b.key("shop", "developer")
			check(t, os.WriteFile(file+".new", []byte(key+"\n"), 0o600))
			check(t, os.Rename(file+".new", file))
			return key
		}
		rotate()
		c := b.dial(WithKeyFile(file))
		sub, err := c.Subscribe(ctx, "orders")
		check(t, err)
		g, err := c.Group("orders", "workers")
		check(t, err)
		defer g.Close()
		for range 4 {
			_, err = c.Publish(ctx, "orders", nil)
			check(t, err)
			_, err = sub.Next(ctx)
			check(t, err)
			for m, err := range g.Messages(ctx) {
				check(t, err)
				check(t, g.Ack(ctx, m))
				break
			}
			check(t, c.Cache("values").Put(ctx, "k", nil, 0))
			key := rotate()
			for _, s := range c.trackedStreams() {
				eventually(t, "the stream has shown the new key", func() bool {
					s.writeMu.Lock()
					defer s.writeMu.Unlock()
					return s.token == key || !slices.Contains(c.trackedStreams(), s)
				})
			}
		}
		if n := c.Stats()[0].Reconnects; n > 0 {
			t.Errorf("%d reconnects", n)
		}
	})
}

// A gateway is authenticated by its certificate, and each of its users by an API key.
func TestAsAuthenticatesEachUser(t *testing.T) {
	public, private, err := ed25519.GenerateKey(nil)
	check(t, err)
	template := &x509.Certificate{DNSNames: []string{"gateway"}, NotAfter: time.Now().Add(time.Hour)}
	cert, err := x509.CreateCertificate(rand.Reader, template, template, public, private)
	check(t, err)
	key, err := x509.MarshalPKCS8PrivateKey(private)
	check(t, err)
	file := filepath.Join(t.TempDir(), "gateway.pem")
	check(t, os.WriteFile(file, append(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: cert}),
		pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key})...), 0o600))

	withTokens(t, broker.Config{TLSClientCA: file}, func(t *testing.T, b authBroker) {
		ctx := within(t)
		b.change(rbac.Change{RoleBinding: &rbac.RoleBinding{User: "cert:gateway", Role: "role:developer"}})
		gateway := b.dial(WithCertificate(file, file), WithTenant("acme"))
		_, err := Dial(ctx, b.Addr().String(), WithCAFile(b.CAFile()), WithCertificate(file, file))
		if !errors.Is(err, ErrForbidden) {
			t.Errorf("in a tenant that has no rule for it: %v", err)
		}
		publish := func(c *Client, want error) {
			t.Helper()
			if _, err := c.Publish(ctx, "orders", nil); !errors.Is(err, want) {
				t.Errorf("publish: %v, want %v", err, want)
			}
		}
		as := func(name, role string) *Client {
			c, err := gateway.As(ctx, WithToken(b.key(name, role)))
			check(t, err)
			t.Cleanup(func() { c.Close() })
			return c
		}
		if _, err := gateway.As(ctx); !errors.Is(err, ErrUnauthenticated) {
			t.Errorf("a user without a token: %v", err)
		}
		publish(gateway, nil)
		before := unstable.ReadStats(b).Connections
		ann, bob := as("ann", "publisher"), as("bob", "subscriber")
		publish(ann, nil)
		publish(bob, ErrForbidden)
		page, err := bob.ReadPage(ctx, "orders", 0, 0, ReadOptions{})
		check(t, err)
		if r := page.Records; len(r) != 2 || r[0].Publisher != "cert:gateway" || r[1].Publisher != "key:ann" {
			t.Errorf("%+v", r)
		}
		if now := unstable.ReadStats(b).Connections; b.over == QUIC && now != before {
			t.Errorf("%d connections, and %d before", now, before)
		}
		check(t, bob.Close())
		b.change(rbac.Change{DenySubject: "key:ann"})
		publish(ann, ErrUnauthenticated)
		publish(gateway, nil)
	})
}
