package flx

import (
	"strings"
	"testing"
	"time"

	"felix/broker/internal/cluster"
	"felix/broker/internal/service"
	"felix/netio/wire"
)

// threeBrokers is a Node whose local broker is a.
type threeBrokers struct{ Node }

func (threeBrokers) ClientEndpoints() (all []cluster.Endpoint) {
	for id := range strings.FieldsSeq("a.0 a.1 b.0 b.1 b.2 c.0") {
		all = append(all, cluster.Endpoint{NodeID: id, Addr: id + ":5000"})
	}
	return all
}

func (threeBrokers) ClientIdleTimeout() time.Duration { return cluster.ClientIdleTimeout }

func TestPublishedClientsFindOtherBrokersFirst(t *testing.T) {
	s := &Server{config: Config{Node: threeBrokers{}}}
	for features, want := range map[wire.Features]string{
		0:                          "b.0 c.0 b.1 b.2 a.0 a.1",
		wire.FeatureBrokerIdentity: "a.0 a.1 b.0 b.1 b.2 c.0",
	} {
		var ids []string
		for _, b := range s.topologyFor(features) {
			ids = append(ids, b.NodeID)
		}
		if got := strings.Join(ids, " "); got != want {
			t.Errorf("the topology for features %#x is %s, want %s", features, got, want)
		}
	}
}

func TestQUICIdleTimeoutIsShorterInACluster(t *testing.T) {
	server := startServer(t, fixtureOptions{}).server
	s := &Server{service: server.service, config: server.config}
	standalone := s.QUICIdleTimeout()
	s.config.Node = threeBrokers{}
	inCluster := s.QUICIdleTimeout()
	s.service.SetLimits(service.Limits{QUICIdleTimeout: time.Second})
	if set := s.QUICIdleTimeout(); standalone != 6*time.Second || inCluster != 3*time.Second || set != time.Second {
		t.Errorf("the timeout is %v standalone, %v in a cluster, and %v if it is set to 1s", standalone, inCluster, set)
	}
}
