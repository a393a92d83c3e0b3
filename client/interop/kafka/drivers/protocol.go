// Package drivers defines the protocol between the tests and the drivers in its subdirectories.
//
// A driver is a program that wraps one Kafka client library. It reads one Command per line of
// standard input, as JSON, and writes one Result per line of standard output. Every command
// creates its own Kafka client and closes it. A driver checks nothing; the tests do.
package drivers

import (
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"os"
)

// An Op is the operation of a command.
type Op string

// Every driver implements these operations.
const (
	// Create creates Topic with Partitions and RetentionMs, and the default replication factor.
	Create Op = "create"
	// Alter sets the RetentionMs of Topic and raises its number of partitions to Partitions.
	Alter Op = "alter"
	// Describe returns the Partitions and RetentionMs of Topic.
	Describe Op = "describe"
	// List returns the Topics.
	List Op = "list"
	// Delete deletes Topic.
	Delete Op = "delete"
	// Produce writes Records to Topic with Codec and returns their Offsets.
	Produce Op = "produce"
	// Consume joins Group with Protocol, reads Count committed records of Topic, commits, leaves the
	// group and returns the Records. Without a committed offset, it starts at the earliest record.
	Consume Op = "consume"
	// Committed returns the Offsets of Group for the first Partitions partitions of Topic.
	Committed Op = "committed"
	// Transact runs Count transactions, and aborts those with an odd index. Each writes its index to
	// partition 0 of Topic. Some drivers also commit the index as the offset of Group.
	Transact Op = "transact"
)

// Only some drivers implement these operations.
const (
	// Rebalance starts a member of Group with Protocol, adds a second member and stops the first.
	// After each step it waits until every member has partitions and all Partitions are assigned.
	// It returns the four Assignments: the first member's, both members', and the second member's.
	Rebalance Op = "rebalance"
	// Share accepts records of Topic in the share group Group until it has Count records, and returns the Records. The
	// Java driver omits redeliveries.
	Share Op = "share"
	// ShareFromStart makes the share group Group start at the earliest record.
	ShareFromStart Op = "share-from-start"
	// Restore reads partition 0 of Topic until the client's position is at the end, as a library that loads a table
	// does. It returns the Offsets of the records.
	Restore Op = "restore"
	// Tool runs the Java program MainClass with Args and the standard input Input. It
	// returns the Output, and an Error if the exit code is not 0.
	Tool Op = "tool"
	// CountWords runs a Kafka Streams application with the ID Group and the directory StateDir. It
	// counts the values of Topic until it has processed Count records. It returns the Counts in its
	// state store, and the number of records that it Restored from its changelog.
	CountWords Op = "count-words"
)

// An Endpoint describes how a client connects. If Mechanism is set, it uses TLS and SASL.
type Endpoint struct {
	Brokers   string `json:"brokers"` // comma-separated host:port pairs
	CAFile    string `json:"caFile,omitempty"`
	Mechanism string `json:"mechanism,omitempty"` // PLAIN, OAUTHBEARER, SCRAM-SHA-256 or SCRAM-SHA-512
	User      string `json:"user,omitempty"`
	Password  string `json:"password,omitempty"` // for OAUTHBEARER, the token
	// Extensions are the SASL extensions of OAUTHBEARER.
	Extensions map[string]string `json:"extensions,omitempty"`
}

// TLSConfig returns a configuration that trusts only the certificates in CAFile.
func (e Endpoint) TLSConfig() (*tls.Config, error) {
	certificates, err := os.ReadFile(e.CAFile)
	if err != nil {
		return nil, err
	}
	roots := x509.NewCertPool()
	if !roots.AppendCertsFromPEM(certificates) {
		return nil, fmt.Errorf("%s contains no certificate", e.CAFile)
	}
	return &tls.Config{RootCAs: roots}, nil
}

// A Command is a request to a driver. Each Op documents the fields that it uses.
type Command struct {
	Endpoint
	Op          Op       `json:"op"`
	Topic       string   `json:"topic,omitempty"`
	Partitions  int32    `json:"partitions,omitempty"`
	RetentionMs string   `json:"retentionMs,omitempty"`
	Codec       string   `json:"codec,omitempty"` // none, gzip, snappy, lz4 or zstd
	Records     []Record `json:"records,omitempty"`
	Group       string   `json:"group,omitempty"`
	Protocol    string   `json:"protocol,omitempty"` // classic or consumer
	Count       int      `json:"count,omitempty"`
	MainClass   string   `json:"mainClass,omitempty"`
	Args        []string `json:"args,omitempty"`
	Input       string   `json:"input,omitempty"`
	StateDir    string   `json:"stateDir,omitempty"`
}

// A Result is a driver's response to a command.
type Result struct {
	Error       string           `json:"error,omitempty"` // the client's error, as an application sees it
	Topics      []string         `json:"topics,omitempty"`
	Partitions  int32            `json:"partitions,omitempty"`
	RetentionMs string           `json:"retentionMs,omitempty"`
	Offsets     []int64          `json:"offsets,omitempty"`
	Records     []Record         `json:"records,omitempty"`
	Assignments [][]int32        `json:"assignments,omitempty"`
	Output      string           `json:"output,omitempty"`
	Counts      map[string]int64 `json:"counts,omitempty"`
	Restored    int64            `json:"restored,omitempty"`
}

// A Record is a Kafka record whose key and value are UTF-8 text or null.
type Record struct {
	Partition   int32    `json:"partition"`
	Offset      int64    `json:"offset"` // ignored by Produce
	TimestampMs int64    `json:"timestampMs"`
	Key         *string  `json:"key"`
	Value       *string  `json:"value"`
	Headers     []Header `json:"headers"`
}

// A Header is a record header.
type Header struct {
	Key   string  `json:"key"`
	Value *string `json:"value"`
}

// Bytes converts text to bytes. It keeps null and empty apart.
func Bytes(text *string) []byte {
	if text == nil {
		return nil
	}
	return append([]byte{}, *text...)
}

// Text is the inverse of Bytes.
func Text(data []byte) *string {
	if data == nil {
		return nil
	}
	return new(string(data))
}

// Serve is the main loop of a driver in Go. It returns at the end of standard input.
func Serve(execute func(Command) (Result, error)) {
	input := json.NewDecoder(os.Stdin)
	output := json.NewEncoder(os.Stdout)
	for {
		var command Command
		if err := input.Decode(&command); errors.Is(err, io.EOF) {
			return
		} else if err != nil {
			log.Fatalf("read command: %v", err)
		}
		result, err := execute(command)
		if err != nil {
			result.Error = err.Error()
		}
		if err := output.Encode(result); err != nil {
			log.Fatalf("write result: %v", err)
		}
	}
}
