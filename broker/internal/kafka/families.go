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
	socket, client, resources := &c.socket, &c.client, &c.resources
	f.auth = authenticator{
		socket: socket, client: client, request: &c.request, service: s.service, config: config,
		authFailures: &s.authFailures,
	}
	f.metadata = metadataAPI{
		client: client, resources: resources, topology: &s.topology, clusterID: config.ClusterID,
	}
	f.acls = aclAPI{client: client, resources: resources, isAuthDisabled: config.IsAuthDisabled}
	f.users = userAPI{client: client, resources: resources, isAuthDisabled: config.IsAuthDisabled}
	f.produce = produceAPI{
		socket: socket, client: client, responses: &c.responses, transactions: &f.transactions,
		service: s.service, topology: &s.topology, chunkPool: &s.port.chunkPool, now: config.Now,
		conversionOverdraft: s.conversionOverdraft, runFinished: make(chan struct{}, 1),
		lastExpansion: initialExpansion,
	}
	f.transactions = transactionAPI{
		socket: socket, client: client, resources: resources,
		coordinator: config.Transactions, now: config.Now,
	}
	f.fetch = fetchAPI{socket: socket, client: client, topology: &s.topology}
	f.offsets = offsetAPI{client: client, topology: &s.topology}
	f.topics = topicAPI{client: client, resources: resources, configs: &f.configs}
	f.configs = configAPI{
		client: client, resources: resources, shareGroups: &f.shareGroups, transactions: config.Transactions,
		service: s.service, topology: &s.topology,
	}
	f.operator = operatorAPI{
		client: client, resources: resources, service: s.service, topology: &s.topology, catalog: config.Catalog,
		now: config.Now, disk: config.Disk,
	}
	f.groups = groupAPI{
		client: client, resources: resources, shareGroups: &f.shareGroups, transactions: &f.transactions,
		topology: &s.topology, coordinator: config.Groups,
	}
	f.consumerGroups = consumerGroupAPI{
		socket: socket, client: client, resources: resources, coordinator: config.Groups,
		regexMatches: s.regexMatches,
	}
	f.shareGroups = shareGroupAPI{
		socket: socket, client: client, resources: resources, service: s.service,
		coordinator: config.Groups, now: config.Now,
	}
	f.shareFetch = shareFetchAPI{
		socket: socket, client: client, shareGroups: &f.shareGroups, service: s.service, topology: &s.topology,
	}
}

// close releases the state that the families keep between requests. The client must have authenticated.
func (f *apiFamilies) close() {
	f.consumerGroups.close()
	f.fetch.closeFetchSession()
	f.fetch.forgetRedirects()
	f.shareFetch.closeShareSession(false)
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
