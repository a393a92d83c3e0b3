package replicate

// A NodeID identifies a node of a cluster. IDs start at 1 and are never reused.
type NodeID = uint16

// ReplicaID returns the ID of a replica, which combines its node and the catalog revision that
// created the replica. The ID is also the replica's Raft ID. A replica that is rebuilt on the same
// node gets a higher ID.
func ReplicaID(revision uint64, node NodeID) uint64 { return revision<<16 | uint64(node) }

// NodeOf returns the node that holds the given replica. It returns 0 for replica ID 0.
func NodeOf(replicaID uint64) NodeID { return NodeID(replicaID) }

// CatalogLane is the ID of the lane that replicates the catalog. It is higher than the ID of
// every data lane.
const CatalogLane = 1 << 20

// The channels between two nodes. Each channel has its own connections, so a backlog on one does
// not delay the others. The numbers are part of the peer protocol.
const (
	ChannelConsensus = 0 // Raft messages, node heartbeats and small, urgent RPCs
	ChannelForward   = 1 // forwarded client requests and their responses
	ChannelBulk      = 2 // other RPCs, including the transfer of missing records
	ChannelBypass    = 3 // Raft messages that must not wait for the large entries on ChannelConsensus
	// NumChannels is the number of channels.
	NumChannels = 4
)
