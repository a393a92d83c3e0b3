// Package top draws a health.Status on a terminal: the screens of `felix top`, and the problems of `felix doctor`.
//
// It owns layout and keys. It leaves asking the broker to the felix command, and judging to package health.
//
//	overview --+-- problems ---- one problem: stake, evidence, command
//	           +-- streams ----- the shards of one, with their heaviest keys
//	           +-- subscribers, brokers, figures, help
//
// # Threads
//
// Bubbletea's loop owns the model. Config.Fetch runs beside it, and a newer request cancels the one before.
//
// # Invariants
//
//  1. Only a problem of the status gives a colour. The package compares no figure with a limit.
//  2. What does not fit is counted, and a key leads to it.
//  3. Every text from a broker passes health.Sanitize.
//  4. Figures that are not of the present say so in the first line.
//
// # Decisions
//
//   - The broker finds, sorts and pages. Two screens of rows cross the network, also of 10,000 streams.
//   - Problems and the main figures are new every 2 s. A table of 25 to 48 rows is new every 4 s, and so on.
//   - Times are UTC, as in the sentences of problems.
//   - Colours are the terminal's own red and yellow, so they suit its background and it is not asked for that.
//
// Start reading at Run in model.go, then lines in view.go.
package top
