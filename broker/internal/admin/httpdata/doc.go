// Package httpdata serves records, the jobs of work queues and the entries of caches over HTTP. It is the broker's
// third data protocol, beside FLX1 and Kafka, and like them passes its requests to package service.
//
// Package admin owns the listeners. It registers [Server.Bindings], and authorizes each request before its handler
// runs. A handler that waits, for jobs or for the body of a value, authorizes the caller again afterwards.
// Handlers run on the goroutines of net/http.
//
// # Limits
//
//   - A record search stops after 100,000 records, 32 MiB or 2 s. Eight searches or downloads run
//     concurrently, at most two of them for the same tenant.
//   - Only the value of a cache can be larger than web.MaxBodyBytes. Its memory is reserved before it is read.
//
// # Decisions
//
//   - A live tail polls for the newest records once per second and counts the records that it skips.
//     A subscription could apply backpressure to publishers and would be reported as lagging.
package httpdata
