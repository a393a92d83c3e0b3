// Package objstore puts, gets, lists and deletes objects, without knowing their contents. Package bucket describes how
// a cluster uses it.
//
//	objstore     the interface Store, the syntax of URLs, and Client, which limits and counts requests
//	backends     opens a URL; only this package imports the next two, and thereby the clouds' libraries
//	s3store      Amazon S3 and compatible servers
//	azurestore   Azure Blob Storage
//	httpstore    the HTTP code that those two share
//	dirstore     a directory
//	storetest    a store in memory, and injected faults
//
// A store must be strongly consistent: a get or a listing reflects every put that has succeeded before it.
//
// # Invariants
//
//  1. Every call of a Client returns by its deadline, even if the backend is stuck in a system call. The deadline
//     starts again while the data of the request moves; see ReportProgress.
//  2. A request holds its slot until the backend returns, so stuck requests cannot accumulate.
//  3. Gets, puts, listings and deletions have separate slots. Readers therefore never delay a backup.
//  4. A listing that ends without an error is complete.
//  5. Credentials come from the environment. A URL that contains any is rejected, and is not quoted in the error.
//  6. Only the store's own response counts as a success, as a missing object or bucket, or as the end of an object. A
//     response of a proxy is an outage, whatever its status is; see httpstore.StoreTransport.
//
// # Tests
//
// This command checks an empty prefix on a real server:
//
//	go test -tags system ./broker/internal/objstore/backends -run Server -store URL
//
// # Decisions
//
// An object is uploaded in one request. Multipart uploads would leave invisible parts after a crash.
//
// The libraries repeat a request twice after a transient error. Callers decide about further attempts.
package objstore
