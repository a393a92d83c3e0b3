package broker

import (
	"encoding/json"
	"os"

	"felix/broker/internal/catalog/datadir"
)

// ReadyInfo tells clients and tools how to connect to a running broker. felixd writes it to its
// ready file and to its context file.
type ReadyInfo struct {
	Listen string   `json:"listen"` // host:port of the shared port
	Ports  []uint16 `json:"ports"`  // dedicated ports of the listening cores; may be empty
	// Kafka is the host:port of the Kafka listener, or "" if it is disabled.
	Kafka string `json:"kafka,omitempty"`
	// HTTP is the host:port of the HTTP listener for applications, or "" if it is disabled.
	HTTP string `json:"http,omitempty"`
	// Admin is the host:port of the admin listener, or "" if it is disabled. The listener uses TLS
	// unless it is on a loopback address.
	Admin string `json:"admin"`
	// AdminSocket is the path of the admin API's Unix socket, or "" if there is no socket.
	AdminSocket string `json:"admin_socket,omitempty"`
	CAFile      string `json:"ca_file"`
	PID         int    `json:"pid"`
	// ConfigFile is the absolute path of felixd's configuration file.
	ConfigFile string `json:"config_file,omitempty"`
	// Starting means that only the admin listener responds so far. Listen is then the configured
	// address, whose port may be 0, and CAFile may not exist yet. A ready file never has this key.
	Starting bool `json:"starting,omitempty"`
}

// WriteFile atomically writes r to file as JSON.
func (r ReadyInfo) WriteFile(file string) error {
	content, err := json.Marshal(r)
	if err != nil {
		return err
	}
	return datadir.WriteFileAtomic(file, append(content, '\n'), 0o644)
}

// ReadyInfo returns the addresses and files that clients and tools need to connect to the broker.
func (b *Broker) ReadyInfo() ReadyInfo {
	r := ReadyInfo{Listen: b.Addr().String(), Ports: b.Ports(), CAFile: b.CAFile(), PID: os.Getpid()}
	if r.Ports == nil {
		r.Ports = []uint16{}
	}
	if addr := b.AdminAddr(); addr.IsValid() {
		r.Admin = addr.String()
	}
	if addr := b.KafkaAddr(); addr.IsValid() {
		r.Kafka = addr.String()
	}
	if addr := b.HTTPAddr(); addr.IsValid() {
		r.HTTP = addr.String()
	}
	r.AdminSocket, _ = b.listeners.adminSocketPath()
	return r
}
