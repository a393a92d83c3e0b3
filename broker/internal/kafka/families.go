package kafka

// apiFamilies holds a connection's value of each family of APIs. A family owns its state, and reaches everything else
// through the fields that init sets.
type apiFamilies struct {
	versions       versionAPI
	auth           authenticator
	metadata       metadataAPI
	acls           aclAPI
	users          userAPI
	produce        produceAPI
	transactions   transactionAPI
	fetch          fetchAPI
	offsets        offsetAPI
	topics         topicAPI
	configs        configAPI
	operator       operatorAPI
	groups         groupAPI
	consumerGroups consumerGroupAPI
	shareGroups    shareGroupAPI
	shareFetch     shareFetchAPI
}

// init gives each family the parts of the connection and of the server that it needs.
func (f *apiFamilies) init(c *conn) {
	s, config := c.server, &c.server.config
	socket, client, resources := &c.Socket, &c.Client, &c.Resources
	f.auth = authenticator{
		socket: socket, client: client, request: &c.Request, service: s.service, config: config,
		authFailures: &s.authFailures,
	}
	f.metadata = metadataAPI{
		Client: client, Resources: resources, Topology: &s.topology, ClusterID: config.ClusterID,
	}
	f.acls = aclAPI{Client: client, Resources: resources, IsAuthDisabled: config.IsAuthDisabled}
	f.users = userAPI{Client: client, Resources: resources, IsAuthDisabled: config.IsAuthDisabled}
	f.produce = produceAPI{
		socket: socket, client: client, responses: &c.Responses, transactions: &f.transactions,
		service: s.service, topology: &s.topology, chunkPool: &s.port.ChunkPool, now: config.Now,
		conversionOverdraft: s.conversionOverdraft, runFinished: make(chan struct{}, 1),
		lastExpansion: initialExpansion,
	}
	f.transactions = transactionAPI{
		Socket: socket, Client: client, Resources: resources,
		Coordinator: config.Transactions, Now: config.Now,
	}
	f.fetch = fetchAPI{socket: socket, client: client, topology: &s.topology}
	f.offsets = offsetAPI{client: client, topology: &s.topology}
	f.topics = topicAPI{Client: client, Resources: resources, Configs: &f.configs}
	f.configs = configAPI{
		Client: client, Resources: resources, ShareGroups: &f.shareGroups, Transactions: config.Transactions,
		Service: s.service, Topology: &s.topology,
	}
	f.operator = operatorAPI{
		Client: client, Resources: resources, Service: s.service, Topology: &s.topology, Catalog: config.Catalog,
		Now: config.Now, Disk: config.Disk,
	}
	f.groups = groupAPI{
		Client: client, Resources: resources, ShareGroups: &f.shareGroups, Transactions: &f.transactions,
		Topology: &s.topology, Coordinator: config.Groups,
	}
	f.consumerGroups = consumerGroupAPI{
		Socket: socket, Client: client, Resources: resources, Coordinator: config.Groups,
		RegexMatches: s.regexMatches,
	}
	f.shareGroups = shareGroupAPI{
		Socket: socket, Client: client, Resources: resources, Service: s.service,
		Coordinator: config.Groups, Now: config.Now,
	}
	f.shareFetch = shareFetchAPI{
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

func versionsOf(c *conn) *versionAPI             { return &c.apis.versions }
func authOf(c *conn) *authenticator              { return &c.apis.auth }
func metadataOf(c *conn) *metadataAPI            { return &c.apis.metadata }
func aclsOf(c *conn) *aclAPI                     { return &c.apis.acls }
func usersOf(c *conn) *userAPI                   { return &c.apis.users }
func produceOf(c *conn) *produceAPI              { return &c.apis.produce }
func transactionsOf(c *conn) *transactionAPI     { return &c.apis.transactions }
func fetchOf(c *conn) *fetchAPI                  { return &c.apis.fetch }
func offsetsOf(c *conn) *offsetAPI               { return &c.apis.offsets }
func topicsOf(c *conn) *topicAPI                 { return &c.apis.topics }
func configsOf(c *conn) *configAPI               { return &c.apis.configs }
func operatorOf(c *conn) *operatorAPI            { return &c.apis.operator }
func groupsOf(c *conn) *groupAPI                 { return &c.apis.groups }
func consumerGroupsOf(c *conn) *consumerGroupAPI { return &c.apis.consumerGroups }
func shareGroupsOf(c *conn) *shareGroupAPI       { return &c.apis.shareGroups }
func shareFetchOf(c *conn) *shareFetchAPI        { return &c.apis.shareFetch }
