// Package codes has the error codes of the Kafka protocol, and converts the broker's errors to them.
//
// A client decides by the code whether to retry, so a request with an unknown outcome must never get the code of a
// request that had no effect. Packages txnapi and groupapi convert the errors of their coordinators themselves.
package codes
