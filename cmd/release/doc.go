// Release builds all release artifacts. It needs Go and git, but neither a container runtime nor
// root. It is a nested module, so that felix does not depend on the packaging libraries.
//
//	go run -C cmd/release . [-o DIR] [-version 1.2.3] [-arch amd64,arm64]
//
// A relative DIR is resolved against cmd/release; the default is dist in the repository root.
// docs/getting-started/install.md lists the artifacts. These files are packaged, with 0.0.0-dev replaced by the
// version:
//
//	linux/           systemd units, package hooks, and felix-disk, which prepares local disks
//	cloud-init.yaml  a storage VM
//	chart/           the Helm chart
//	compose.yaml     one broker with Prometheus and Grafana, configured from monitoring/
//
// # Reproducible builds
//
// The programs are compiled with the Go release that the file toolchain names, which the go command
// downloads from the module proxy if necessary.
//
// The same commit and Go version always produce the same SHA256SUMS. Every timestamp is the commit
// time, owners and modes are explicit, and the build machine's paths and compiler settings are
// excluded.
//
// # Tests
//
//	go test -C cmd/release .         packaging; as root, also felix-disk on loop devices
//	go test -C cmd/release/typed     the chart and the Compose file; needs helm
//
// To test a built release, add "-timeout 0 -dist $PWD/dist" to the first command. That rebuilds the
// release, compares it, and runs its image under runc. Adding "-debian DIR" as well runs the
// package under systemd and the cloud-init file under QEMU. Adding "-kubernetes" upgrades the chart
// in a temporary Kubernetes cluster; ".ci/nightly kubernetes" installs the programs for that.
//
// The entry point is release.write in main.go.
package main
