// Release builds everything that is shipped. It needs Go and git, no container runtime and no root.
//
//	go run ./cmd/release [-o dist] [-version 1.2.3] [-arch amd64,arm64]
//
// docs/install.md lists what it writes. Beside the code lie the files that go into a release; 0.0.0-dev in them stands
// for its version:
//
//	linux/           the units, the hooks of the packages, and felix-disk, which prepares local disks
//	cloud-init.yaml  a storage VM
//	chart/           Kubernetes
//	compose.yaml     one broker with Prometheus and Grafana, which are given monitoring/
//
// # The same bytes each time
//
// One commit and one Go version give one SHA256SUMS. Every time stamp is that of the commit, owners and modes are
// written out, and neither paths nor compiler settings of the machine get in.
//
// # Tests
//
//	go test ./cmd/release                                packing twice; as root, felix-disk on loop devices
//	go test -C cmd/release/typed                         chart and compose file against their typed APIs; needs helm
//	go test ./cmd/release -timeout 0 -dist "$PWD/dist"   a release: built again, and its image under runc
//	... -debian DIR                                      its package under systemd, its cloud-init under QEMU
//
// Start reading at release.write in main.go.
package main
