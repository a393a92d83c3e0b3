package client

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"testing"

	"felix/broker"
	"felix/netio/wire"
)

// The broker is down for a moment, while another address leads to a server with an unknown
// certificate. A fatal error would end every subscription and pending publish.
func TestBadCertificateAtOneAddressIsNotFatalWhileAnotherMayRecover(t *testing.T) {
	b, good := startProxiedBroker(t)
	_, port, _ := net.SplitHostPort(good.addr)
	var unrelated broker.Config
	unrelated.TLSCert, unrelated.TLSKey = writeCertificate(t, "unrelated")
	bad := newProxy(t, "127.0.0.3:"+port, startBroker(t, unrelated).Addr().String())
	lookup := optionFunc(func(c *config) error {
		c.lookupHost = func(context.Context, string) ([]netip.Addr, error) {
			return []netip.Addr{netip.MustParseAddr("127.0.0.1"), netip.MustParseAddr("127.0.0.3")}, nil
		}
		return nil
	})
	clients := map[string]*Client{
		"address list": dialTCP(t, good.addr+","+bad.addr, b.CAFile()),
		"DNS name":     dialTCP(t, "localhost:"+port, b.CAFile(), lookup),
	}
	good.close()
	for name, c := range clients {
		_, err := c.entryBroker.connect(nil)
		if err == nil || asError("connect", "", err).Retry == RetryFatal {
			t.Errorf("%s: got %v, want an error that is retried", name, err)
		}
	}

	newProxy(t, good.addr, *bad.target.Load())
	for name, c := range clients {
		_, err := c.entryBroker.connect(nil)
		if err == nil || asError("connect", "", err).Retry != RetryFatal {
			t.Errorf("%s: got %v, want a fatal error when every address is rejected", name, err)
		}
	}
}

// The member at the first address has lost its disk and has started as a standalone broker.
func TestClientOfAClusterDoesNotFollowItsFirstAddressToAnotherCluster(t *testing.T) {
	cert, key := writeCertificate(t, "broker")
	config := broker.Config{TLSCert: cert, TLSKey: key}
	member, replacement := startBroker(t, config), startBroker(t, config)
	first := newProxy(t, "127.0.0.1:0", member.Addr().String())
	c := dialTCP(t, first.addr, cert)
	c.updateTopology(&wire.TopologyView{Brokers: []wire.Broker{
		{NodeID: "a.0", Addr: first.addr}, {NodeID: "b.0", Addr: member.Addr().String()},
	}})
	first.target.Store(new(replacement.Addr().String()))
	if _, err := c.connect(within(t), first.addr); !errors.Is(err, errWrongBroker) {
		t.Errorf("connect to the replacement: got %v, want errWrongBroker", err)
	}
}
