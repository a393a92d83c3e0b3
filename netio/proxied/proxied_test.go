package proxied

import (
	"io"
	"net"
	"net/netip"
	"strings"
	"testing"

	"felix/netio/sockets"
)

func TestOnlyTrustedHeadersReplaceTheAddress(t *testing.T) {
	const (
		text      = "PROXY TCP4 192.0.2.7 10.0.0.1 4000 5000\r\n"
		signature = "\r\n\r\n\x00\r\nQUIT\n"
		addresses = "\xc0\x00\x02\x07\x0a\x00\x00\x01\x0f\xa0\x13\x88"
	)
	for name, test := range map[string]struct{ trusted, header, want string }{
		"version 1":    {"::1, 127.0.0.1", text, "192.0.2.7 data"},
		"IPv6":         {"127.0.0.0/8", "PROXY TCP6 2001:db8::7 ::1 1 2\r\n", "2001:db8::7 data"},
		"version 2":    {"127.0.0.1", signature + "\x21\x11\x00\x0f" + addresses + "\x04\x00\x00", "192.0.2.7 data"},
		"local":        {"127.0.0.1", signature + "\x20\x11\x00\x0c" + addresses, "127.0.0.1 data"},
		"unknown":      {"127.0.0.1", "PROXY UNKNOWN\r\n", "127.0.0.1 data"},
		"two headers":  {"127.0.0.1", text + text, "192.0.2.7 " + text + "data"},
		"untrusted":    {"10.0.0.0/8", text, "127.0.0.1 " + text + "data"},
		"no header":    {"127.0.0.1", "", "rejected"},
		"endless line": {"127.0.0.1", strings.Repeat("PROXY ", 50), "rejected"},
		"too large":    {"127.0.0.1", signature + "\x21\x11\xff\xff" + addresses, "rejected"},
	} {
		t.Run(name, func(t *testing.T) {
			trusted, err := ParseTrusted(test.trusted)
			if err != nil {
				t.Fatal(err)
			}
			results := make(chan string, 1)
			network := Network{sockets.OS, trusted, func(net.Addr, error) { results <- "rejected" }}
			l, err := network.Listen("tcp", netip.MustParseAddrPort("127.0.0.1:0"))
			if err != nil {
				t.Fatal(err)
			}
			defer l.Close()
			go func() {
				if conn, err := l.Accept(); err == nil {
					defer conn.Close()
					data, _ := io.ReadAll(conn)
					results <- conn.RemoteAddr().(*net.TCPAddr).IP.String() + " " + string(data)
				}
			}()
			conn, err := net.Dial("tcp", l.Addr().String())
			if err != nil {
				t.Fatal(err)
			}
			io.WriteString(conn, test.header+"data")
			conn.Close()
			if got := <-results; got != test.want {
				t.Errorf("got %q, want %q", got, test.want)
			}
		})
	}
}
