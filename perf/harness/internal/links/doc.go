// Package links joins network namespaces through simulated links, so that real programs with the kernel's own TCP
// and UDP can be measured on slow and broken networks. It needs root, /dev/net/tun and the programs ip and nsenter.
// It does not need netem, which many kernels lack.
//
// # Model
//
// Each [Host] is a namespace with one TUN device and one IPv4 address. Each ordered pair of hosts has a [Link], whose
// properties can change at any time. A packet passes these stages:
//
//	sender's device -> blocked? too large? lost? -> queue of the Bottleneck -> delay -> receiver's device
//
// A link keeps the order of its packets, even if its delay falls. It never sends an ICMP error. A change does not
// affect the packets that are already in flight. No packet can reach the machine's own network.
//
// # Threading and cost
//
// All exported methods are safe for concurrent use. One thread with a raised priority forwards all packets. It waits
// in ppoll, because Go's timers round short waits up to a millisecond. While the links of a sender only delay or
// block packets, its device passes TCP segments of up to 64 KiB, which saves most system calls.
//
// # Lifetime
//
// The namespaces have no names. Only descriptors, sockets and child processes refer to them, so the kernel removes
// them even if the program is killed.
package links
