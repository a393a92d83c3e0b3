package broker

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"felix/broker/internal/base/netaddr"
	"felix/broker/internal/base/txn"
	"felix/broker/internal/cluster"
	"felix/broker/internal/kafka"
	"felix/broker/internal/kafka/groups"
	"felix/broker/internal/membership"
	"felix/core/pace"
	"felix/wal/record"
)

// KafkaConfig configures the listener for Kafka clients. The names in brackets are felixd's settings.
type KafkaConfig struct {
	// Listen is the IP:port of the listener [kafka_listen]. Port 0 selects a free port, and an empty
	// string disables the listener. In a cluster, every broker must have the listener.
	Listen string
	// Advertise is the host or host:port that the broker announces to Kafka clients [kafka_advertise].
	// The default is Listen. If that is a wildcard address, the host is that of Config.Advertise, or else
	// the host that other brokers use, or else the host name.
	Advertise string
	// Plaintext disables TLS [kafka_tls=false]. Listen must then be a loopback address.
	Plaintext bool
	// AllowTLS12 also accepts TLS 1.2 with an ECDHE key exchange and an AEAD cipher [kafka_tls: allow_tls12].
	AllowTLS12 bool
	// SASLMechanisms lists the enabled mechanisms, separated by commas [kafka_sasl_mechanisms]. The default is all of
	// OAUTHBEARER, PLAIN, SCRAM-SHA-256 and SCRAM-SHA-512.
	SASLMechanisms string
	// Namespace is the "tenant/namespace" of clients that do not name one [kafka_namespace]. The default
	// is "default/default".
	Namespace string
	// Groups configures Kafka's consumer groups [kafka_groups].
	Groups KafkaGroupSettings
}

// KafkaGroupSettings holds the timeouts of Kafka's consumer groups. A zero field selects the default.
type KafkaGroupSettings = groups.Settings

// newKafkaCoordinator returns the coordinator of Kafka's consumer groups. It also runs without the listener, so
// that stored groups stay visible and expire.
func (b *Broker) newKafkaCoordinator() *groups.Coordinator {
	c := groups.New(groups.Config{
		Settings:     b.config.Kafka.Groups,
		Catalog:      b.catalog,
		Tenants:      b.tenants,
		Now:          b.config.Now,
		Elapsed:      b.uptime,
		Log:          b.log,
		Transactions: b.transactions,
	})
	b.transactions.Register(txn.Offsets, c)
	return c
}

// A checkedKafkaConfig holds the parsed fields of a KafkaConfig.
type checkedKafkaConfig struct {
	listenAddr        netip.AddrPort // the zero value if the listener is disabled
	tenant, namespace string
	mechanisms        []string
}

func (c KafkaConfig) check() (checked checkedKafkaConfig, err error) {
	var problems []error
	addProblem := func(format string, args ...any) { problems = append(problems, fmt.Errorf(format, args...)) }
	if c.Listen != "" {
		checked.listenAddr, err = parseAddr(c.Listen)
		switch {
		case err != nil:
			addProblem("kafka_listen is %q, %w; give IP:port, for example 127.0.0.1:9092", c.Listen, err)
		case c.Plaintext && !checked.listenAddr.Addr().IsLoopback():
			addProblem("kafka_tls is false, and other machines can reach kafka_listen (%s): credentials and records "+
				"would cross the network unencrypted; use TLS or listen on 127.0.0.1", c.Listen)
		}
	}
	if c.Advertise != "" && !netaddr.IsAdvertisable(c.Advertise) {
		addProblem("kafka_advertise is %q; give the host or host:port that Kafka clients should connect to",
			c.Advertise)
	}
	if c.SASLMechanisms != "" {
		checked.mechanisms = strings.Split(strings.ReplaceAll(strings.ToUpper(c.SASLMechanisms), " ", ""), ",")
	}
	isUnknown := func(m string) bool { return !slices.Contains(kafka.SASLMechanisms, m) }
	if slices.ContainsFunc(checked.mechanisms, isUnknown) {
		addProblem("kafka_sasl_mechanisms is %q; give one or more of %s",
			c.SASLMechanisms, strings.Join(kafka.SASLMechanisms, ", "))
	}
	checked.tenant, checked.namespace, _ = strings.Cut(cmp.Or(c.Namespace, DefaultName+"/"+DefaultName), "/")
	err = cmp.Or(record.CheckName("tenant", checked.tenant), record.CheckName("namespace", checked.namespace))
	if err != nil {
		addProblem("kafka_namespace is %q (%w); give tenant/namespace, for example default/default", c.Namespace, err)
	}
	return checked, errors.Join(problems...)
}

// kafkaPortError adds the flag that sets the Kafka port to an error of binding it. It returns nil for nil.
func kafkaPortError(err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("%w (--kafka-listen)", err)
}

// openKafka adds the Kafka port to the client listener, if the configuration has such a port.
func (l *listeners) openKafka(b *Broker) error {
	c := &l.config
	if !c.kafka.listenAddr.IsValid() {
		return nil
	}
	server, err := kafka.Listen(kafka.Config{
		Group:            l.cores.group,
		Service:          b.service,
		Groups:           b.kafkaGroups,
		Transactions:     b.transactions,
		Node:             b.node,
		Catalog:          b.catalog,
		Disk:             b.disk.space,
		Now:              c.Now,
		Listener:         l.clients,
		Listen:           c.kafka.listenAddr,
		UseTLS:           !c.Kafka.Plaintext,
		AllowTLS12:       c.Kafka.AllowTLS12,
		SASLMechanisms:   c.kafka.mechanisms,
		ClusterID:        b.membership.ClusterID(),
		DefaultTenant:    c.kafka.tenant,
		DefaultNamespace: c.kafka.namespace,
		IsAuthDisabled:   l.auth.isDisabled.Load,
	})
	if err != nil {
		return kafkaPortError(err)
	}
	l.kafka = server
	hostName, err := os.Hostname()
	if err != nil {
		hostName = "localhost" // loadDevCertificate reports the error
	}
	b.node.SetKafkaAddr(l.advertisedKafkaAddr(hostName))
	return nil
}

// advertisedKafkaAddr returns the host:port that Kafka clients should use. It uses fallbackHost if the
// configuration names no host.
func (l *listeners) advertisedKafkaAddr(fallbackHost string) string {
	c := &l.config
	if _, _, err := net.SplitHostPort(c.Kafka.Advertise); err == nil {
		return c.Kafka.Advertise
	}
	bound := l.kafka.Addr()
	host := cmp.Or(netaddr.StripPort(c.Advertise), fallbackHost)
	if !bound.Addr().IsUnspecified() {
		host = bound.Addr().String()
	}
	return net.JoinHostPort(cmp.Or(netaddr.StripPort(c.Kafka.Advertise), host), strconv.Itoa(int(bound.Port())))
}

// forwardKafkaBatches keeps a draining broker up until its Kafka producers can find the new leaders without a pause,
// but no longer than limit. It returns early if there are no such producers or all other brokers are stopping.
func (l *listeners) forwardKafkaBatches(ctx context.Context, node *cluster.Node, limit time.Duration) {
	const pollInterval = 50 * time.Millisecond
	if l.kafka == nil || node == nil || !l.kafka.DisconnectProducers() {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, min(limit, kafka.ForwardingPeriod-membership.DrainForwardingPeriod))
	defer cancel()
	for ctx.Err() == nil && len(node.ClientEndpoints()) > 0 {
		pace.Sleep(ctx, pollInterval)
	}
}

// KafkaAddr returns the address of the Kafka listener, or the zero AddrPort if it is disabled.
func (b *Broker) KafkaAddr() netip.AddrPort {
	if b.listeners.kafka == nil {
		return netip.AddrPort{}
	}
	return b.listeners.kafka.Addr()
}
