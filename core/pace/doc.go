// Package pace computes and ends the pauses of retries and of background work. It keeps no
// global state and reads no clock. Goroutines that share one rate use flow.TokenBucket.Charge.
package pace
