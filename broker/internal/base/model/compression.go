package model

import "cmp"

// Compression selects the form in which a durable stream stores new records. The values are those of Kafka's
// compression.type, and are stored in the catalog. The empty value behaves like CompressionProducer.
type Compression string

// The values of Compression.
const (
	CompressionProducer     Compression = "producer" // each batch keeps the form that its producer chose
	CompressionUncompressed Compression = "uncompressed"
	CompressionZstd         Compression = "zstd"
	CompressionLZ4          Compression = "lz4"
	CompressionSnappy       Compression = "snappy"
	CompressionGzip         Compression = "gzip"
)

// Effective returns c, or the default if c is empty.
func (c Compression) Effective() Compression { return cmp.Or(c, CompressionProducer) }

// IsCodec reports whether c makes the broker compress records.
func (c Compression) IsCodec() bool {
	return c == CompressionZstd || c == CompressionLZ4 || c == CompressionSnappy || c == CompressionGzip
}

// IsValid reports whether c is empty or a known value.
func (c Compression) IsValid() bool {
	return c.IsCodec() || c == CompressionUncompressed || c.Effective() == CompressionProducer
}
