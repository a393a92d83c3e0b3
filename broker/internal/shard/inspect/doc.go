// Package inspect reads and measures shards for callers outside the data path, such as the admin API, the monitor
// and the balancer. It has no state of its own and changes no data.
//
//	pages of records and offsets, from the leader   read.go
//	sizes and timestamps                            contents.go
//	one request for all shards of a stream          shards.go
//	traffic and the lag of subscriptions            traffic.go
//	the input of the balancer                       load.go
//
// A function that takes a context asks the shard's leader, which may be another node (package route). The other
// functions describe the local replica. Unless its comment says otherwise, a function may block and must not be
// called on an event loop.
package inspect
