package main

import (
	"context"
	"crypto/tls"
	"io"

	"felix/broker/api"
	"felix/client"
)

// The broker's default limits are 512 unauthenticated clients, 64 admin connections and 256
// handshakes on the peer port.
const (
	silentClients          = 600
	silentAdminConnections = 600
	silentPeers            = 1000
)

// silentAttacks open connections and never authenticate.
var silentAttacks = []*attack{
	{
		name:        "silent/clients",
		summary:     "600 connections to the client port never authenticate",
		goal:        counts{"connections": silentClients},
		start:       startSilentClients,
		isAnonymous: true,
	},
	{
		name:          "silent/streams",
		summary:       "400 connections open 1,024 client streams each and never authenticate",
		channel:       overQUIC,
		goal:          counts{"connections": 400},
		start:         startSilentStreams,
		isAnonymous:   true,
		mayBeHarmless: true,
		runsAlone:     true, // silent/clients would evict its connections
	},
	{
		name:    "silent/admin",
		summary: "600 connections to the admin port send nothing",
		channel: overHTTP,
		goal:    counts{"connections": silentAdminConnections},
		start: func(a *attacker) {
			a.repeat(silentAdminConnections, func(ctx context.Context, _ int) error {
				return a.holdSilentSocket(ctx, a.broker.process.Admin)
			})
		},
		isAnonymous: true,
	},
	{
		name:    "silent/peers",
		summary: "1,000 connections to the peer port send nothing",
		channel: overTCP,
		goal:    counts{"connections": silentPeers},
		// The first invitation makes the broker a cluster of one node, which opens the peer port.
		prepare: func(a *attacker) { a.broker.post("/v1/cluster/invitations", api.InvitationRequest{}, nil) },
		start: func(a *attacker) {
			a.repeat(silentPeers, func(ctx context.Context, _ int) error {
				return a.holdSilentSocket(ctx, a.broker.peerAddr)
			})
		},
		probe:       probePeerPort,
		isAnonymous: true,
		runsAlone:   true, // so that the other attacks meet a standalone broker
	},
}

// probePeerPort checks that the peer port responds to a TLS handshake. In TLS 1.3, the client's side
// is complete before the broker can reject it for lack of a certificate.
func probePeerPort(ctx context.Context, b *testBroker) error {
	dialer := tls.Dialer{Config: &tls.Config{InsecureSkipVerify: true}}
	conn, err := dialer.DialContext(ctx, "tcp", b.peerAddr)
	if err != nil {
		return err
	}
	conn.Close()
	return nil
}

// holdSilentSocket opens a TCP connection and sends nothing until the broker closes it.
func (a *attacker) holdSilentSocket(ctx context.Context, addr string) error {
	socket, err := a.network.dialTCP(ctx, addr)
	if err != nil {
		return err
	}
	a.count("connections", 1)
	return awaitClose(socket)
}

// awaitClose discards input and returns the error that ends it, which may be io.EOF.
func awaitClose(r io.Reader) error {
	var buffer [256]byte
	for {
		if _, err := r.Read(buffer[:]); err != nil {
			return err
		}
	}
}

// startSilentClients completes the TLS handshake on all QUIC connections and on half of the TCP
// connections.
func startSilentClients(a *attacker) {
	a.repeat(silentClients, func(ctx context.Context, worker int) error {
		if a.transport == client.TCP && worker%2 == 0 {
			return a.holdSilentSocket(ctx, a.broker.process.Listen)
		}
		conn, err := a.dial(ctx, a.transport)
		if err != nil {
			return err
		}
		a.count("connections", 1)
		if conn.tls != nil {
			return awaitClose(conn.tls)
		}
		<-conn.quic.Context().Done()
		return context.Cause(conn.quic.Context())
	})
}

// startSilentStreams writes to the last client stream only. That one packet opens all earlier streams.
func startSilentStreams(a *attacker) {
	a.repeat(400, func(ctx context.Context, _ int) error {
		conn, err := a.dial(ctx, client.QUIC)
		if err != nil {
			return err
		}
		var last io.Writer
		for range 1024 {
			last, err = conn.quic.OpenStream()
			if err != nil {
				return err
			}
		}
		if _, err := last.Write([]byte("F")); err != nil {
			return err
		}
		a.count("connections", 1)
		<-conn.quic.Context().Done()
		return context.Cause(conn.quic.Context())
	})
}
