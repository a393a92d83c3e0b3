package machine

import (
	"cmp"

	"golang.org/x/sys/unix"
)

// checkKernel tests whether the kernel supports the socket options that package udp uses.
func (e *Inspector) checkKernel() Check {
	c := Check{Name: "kernel", Observed: e.readSystemFile("/proc/sys/kernel/osrelease"), Recommended: "GRO, GSO, reuseport BPF"}
	fd, err := unix.Socket(unix.AF_INET, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return c.withUnknownStatus(err.Error())
	}
	defer unix.Close(fd)
	met := true
	try := func(feature string, errs ...error) {
		if cmp.Or(errs...) != nil {
			c.Observed, met = c.Observed+", no "+feature, false
		}
	}
	try("GRO", unix.SetsockoptInt(fd, unix.IPPROTO_UDP, unix.UDP_GRO, 1))
	try("GSO", unix.SetsockoptInt(fd, unix.IPPROTO_UDP, unix.UDP_SEGMENT, 1200))
	program := unix.SockFprog{Len: 1, Filter: &unix.SockFilter{Code: unix.BPF_RET}}
	try("reuseport BPF", unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_REUSEPORT, 1),
		unix.SetsockoptSockFprog(fd, unix.SOL_SOCKET, unix.SO_ATTACH_REUSEPORT_CBPF, &program))
	return c.Evaluate(met, "QUIC needs more CPU. Linux 5.0 and later support all three features, unless a sandbox blocks them.")
}
