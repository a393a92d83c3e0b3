// Package monitoring holds alerts.yaml for Prometheus and dashboard.json for Grafana. Its tests
// generate both files, which are committed. To regenerate them:
//
//	go test -C cmd/release ./monitoring -run Files -update
//
// A cluster corresponds to one Prometheus job, which in Kubernetes is scoped to its namespace.
//
// # Decisions
//
//   - Alerts have no thresholds or delays of their own. The brokers evaluate the problems, and an
//     alert forwards each of them: "act now" as critical, and "soon" as a warning. One rule for each
//     severity matches the codes that have no rule of their own.
//   - Every broker reports the problems of the whole cluster, so an alert takes the maximum over
//     the brokers and fires once.
//   - One rule relies on Prometheus alone, because no broker can report that all brokers are down.
//   - The dashboard uses the classic schema, which older Grafana versions can also read.
package monitoring
