package broker

import (
	"errors"
	"fmt"
	"strings"
	"time"

	"felix/broker/api"
	"felix/broker/internal/base/netaddr"
	"felix/broker/internal/membership"
)

// ClusterConfig configures a broker's cluster membership. With the zero value, a new broker is
// standalone until Broker.Invite is called. The names in brackets are felixd's settings.
type ClusterConfig struct {
	// Name is the node's name in the cluster [node_name]. It cannot change after the node has
	// joined. The default is "felix-" and eight random hexadecimal digits.
	Name string
	// Zone is the node's failure domain [zone]. A lane's replicas are spread evenly over the
	// zones.
	Zone string
	// Listen is the IP:port for connections from other brokers [peer_listen]. The default is
	// Config.ListenAddr with 100 added to the port.
	Listen string
	// Advertise is the host or host:port at which other brokers reach this broker [peer_advertise].
	// The default is the IP of Listen or, if that is a wildcard, the host of Config.Advertise or
	// the machine's host name.
	Advertise string
	// Join is the path of a file that contains a join token [join]. It is not needed after the
	// broker has joined.
	Join string
	// Peers is a comma-separated list of the brokers' peer addresses as host:port, including this
	// broker's [cluster_peers]. If a listed broker belongs to a cluster, this broker joins it.
	// Otherwise the brokers bootstrap a cluster once all of them are running. A member also uses the
	// list to find brokers whose addresses have changed.
	Peers string
	// SecretFile is the path of a file with the secret that all brokers in Peers share
	// [cluster_secret_file].
	SecretFile string
	// MustJoin prevents the broker from running standalone and from bootstrapping a cluster
	// [must_join]. Set it on a machine that has lost its disk, which would otherwise look healthy
	// without having any records.
	MustJoin bool
	// Rejoin discards the replicas in the data directory and fetches them again. Use it after
	// restoring the directory from a disk image. felixd offers it only as the flag --rejoin.
	Rejoin bool
	// RepairBytesPerSec limits the rate at which this node fetches older records for new, lagging
	// or corrupt replicas [repair_bytes_per_sec]. The default is 256 MiB per second.
	RepairBytesPerSec int64
	// MaxStaleness is how long the broker keeps admitting clients while it cannot reach a quorum
	// and may therefore miss revocations [access_stale_max]. The default is 5 min, and -1 means no
	// limit.
	MaxStaleness time.Duration
}

func (c *ClusterConfig) peerAddrs() []string {
	return strings.Fields(strings.ReplaceAll(c.Peers, ",", " "))
}

func (c *ClusterConfig) check() error {
	var problems []error
	addProblem := func(format string, args ...any) { problems = append(problems, fmt.Errorf(format, args...)) }
	if c.Name != "" && !netaddr.IsDNSName(c.Name) {
		addProblem("node_name is %q; give letters, digits, - and dots, as in a host name", c.Name)
	}
	if c.Zone != "" && !netaddr.IsDNSName(c.Zone) {
		addProblem("zone is %q; give letters, digits, - and dots, as in a host name", c.Zone)
	}
	if _, err := parseAddr(c.Listen); c.Listen != "" && err != nil {
		addProblem("peer_listen is %q, %w; give IP:port, for example 10.0.0.1:5100", c.Listen, err)
	}
	if c.Advertise != "" && !netaddr.IsAdvertisable(c.Advertise) {
		addProblem("peer_advertise is %q; give the host or host:port that other brokers should connect to", c.Advertise)
	}
	for _, addr := range c.peerAddrs() {
		if !netaddr.IsAdvertisable(addr) || netaddr.StripPort(addr) == addr {
			addProblem("cluster_peers is %q; give host:port of each broker's peer port, with commas between them", c.Peers)
			break
		}
	}
	return errors.Join(problems...)
}

// Invite returns a join token that admits a single broker within an hour, without further approval.
// If this broker is standalone, it becomes the first node of a new cluster. The token is invalid
// after this broker restarts.
func (b *Broker) Invite() (token string, err error) {
	created, err := b.membership.Invite(true, membership.InvitationCreator{Principal: "root"})
	return created.Token, err
}

// Removed returns a channel that is closed when the broker has been removed from its cluster. The
// broker then serves no more requests, and the caller should close it.
func (b *Broker) Removed() <-chan struct{} { return b.membership.Removed() }

// A ClusterReport is the state of a cluster as seen by a single broker.
type ClusterReport = api.ClusterReport

// ClusterReport returns the state of the broker's cluster, or nil if the broker is standalone.
func (b *Broker) ClusterReport() *ClusterReport {
	if n := b.membership.Node(); n != nil {
		return n.Report()
	}
	return nil
}
