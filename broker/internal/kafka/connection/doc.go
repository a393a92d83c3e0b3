// Package connection has the parts of a Kafka connection that all APIs use. Package kafka runs the connection, and
// describes its threading and its invariants.
//
// A part refers only to the parts above it:
//
//	Socket         the transport, its deadlines and the request rate
//	Client         the session, the namespace, the shares of the budgets, and the lookup of topics
//	Resources      the memory and the slot that the current request holds
//	ResponseQueue  the responses to pipelined requests
//	Request        the header and the unread body of the current request
//
// Methods run on the connection's goroutine, called its reader, unless their comments say otherwise. While the reader
// has lent the connection to an event loop, that loop takes its place.
//
// # Authorization
//
// A request needs either native actions or the action of the ACL that Kafka requires for it. A handler states both in
// its rbac.Requirement. The connection's namespace plays the part of Kafka's cluster resource.
package connection
