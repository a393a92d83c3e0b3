package kafka

import (
	"felix/broker/internal/kafka/adminapi"
	"felix/broker/internal/kafka/groupapi"
	"felix/broker/internal/kafka/metadata"
	"felix/broker/internal/kafka/txnapi"
)

// apiFamilies holds a connection's value of each family of APIs. A family owns its state, and reaches everything else
// through the fields that init sets.
type apiFamilies struct {
	versions       versionAPI
	auth           authenticator
	metadata       metadata.API
	admin          adminapi.API
	produce        produceAPI
	transactions   txnapi.Transactions
	fetch          fetchAPI
	offsets        offsetAPI
	groups         groupapi.Groups
	consumerGroups groupapi.ConsumerGroups
	shareGroups    groupapi.ShareGroups
	shareFetch     groupapi.ShareFetcher
}

// init gives each family the parts of the connection and of the server that it needs.
func (f *apiFamilies) init(c *conn) {
	s, config := c.server, &c.server.config
	socket, client, resources := &c.Socket, &c.Client, &c.Resources
	f.auth = authenticator{
		socket: socket, client: client, request: &c.Request, service: s.service, config: config,
		authFailures: &s.authFailures,
	}
	f.metadata = metadata.API{Client: client, Resources: resources, Topology: &s.topology, ClusterID: config.ClusterID}
	f.produce = produceAPI{
		socket: socket, client: client, responses: &c.Responses, transactions: &f.transactions,
		service: s.service, topology: &s.topology, chunkPool: &s.port.ChunkPool, now: config.Now,
		conversionOverdraft: s.conversionOverdraft, runFinished: make(chan struct{}, 1),
		lastExpansion: initialExpansion,
	}
	f.transactions = txnapi.Transactions{
		Socket: socket, Client: client, Resources: resources, Coordinator: config.Transactions, Now: config.Now,
	}
	f.fetch = fetchAPI{socket: socket, client: client, topology: &s.topology}
	f.offsets = offsetAPI{client: client, topology: &s.topology}
	f.admin = adminapi.API{
		Client: client, Resources: resources, Service: s.service, Topology: &s.topology, Catalog: config.Catalog,
		ShareGroups: &f.shareGroups, Transactions: config.Transactions, IsAuthDisabled: config.IsAuthDisabled,
		Now: config.Now, Disk: config.Disk,
	}
	f.groups = groupapi.Groups{
		Client: client, Resources: resources, ShareGroups: &f.shareGroups, Transactions: &f.transactions,
		Topology: &s.topology, Coordinator: config.Groups,
	}
	f.consumerGroups = groupapi.ConsumerGroups{
		Socket: socket, Client: client, Resources: resources, Coordinator: config.Groups, RegexMatches: s.regexMatches,
	}
	f.shareGroups = groupapi.ShareGroups{
		Socket: socket, Client: client, Resources: resources, Service: s.service,
		Coordinator: config.Groups, Now: config.Now,
	}
	f.shareFetch = groupapi.ShareFetcher{
		Socket: socket, Client: client, ShareGroups: &f.shareGroups, Service: s.service, Topology: &s.topology,
	}
}

// close releases the state that the families keep between requests. The client must have authenticated.
func (f *apiFamilies) close() {
	f.consumerGroups.Close()
	f.fetch.closeFetchSession()
	f.fetch.forgetRedirects()
	f.shareFetch.CloseShareSession(false)
}

// The following functions select a family for the table of APIs.

func versionsOf(c *conn) *versionAPI                    { return &c.apis.versions }
func authOf(c *conn) *authenticator                     { return &c.apis.auth }
func metadataOf(c *conn) *metadata.API                  { return &c.apis.metadata }
func adminOf(c *conn) *adminapi.API                     { return &c.apis.admin }
func produceOf(c *conn) *produceAPI                     { return &c.apis.produce }
func transactionsOf(c *conn) *txnapi.Transactions       { return &c.apis.transactions }
func fetchOf(c *conn) *fetchAPI                         { return &c.apis.fetch }
func offsetsOf(c *conn) *offsetAPI                      { return &c.apis.offsets }
func groupsOf(c *conn) *groupapi.Groups                 { return &c.apis.groups }
func consumerGroupsOf(c *conn) *groupapi.ConsumerGroups { return &c.apis.consumerGroups }
func shareGroupsOf(c *conn) *groupapi.ShareGroups       { return &c.apis.shareGroups }
func shareFetchOf(c *conn) *groupapi.ShareFetcher       { return &c.apis.shareFetch }
