// Package monitoring makes alerts.yaml for Prometheus and dashboard.json for Grafana. Both are committed, so that a
// release and its users need only the files:
//
//	go test ./cmd/release/monitoring -run Files -update
//
// A cluster is one Prometheus job, in Kubernetes within its namespace.
//
// # Decisions
//
//   - Alerts have no threshold and no delay: the brokers have judged, and an alert passes on what is "act now".
//   - Every broker reports the problems of the whole cluster, so an alert takes their maximum and fires once.
//   - One rule is Prometheus' own, since no broker can report that none answers.
//   - The dashboard has the classic schema, which older Grafanas read, too.
package monitoring
