package kafkabatch

import (
	"bytes"
	"encoding/binary"
)

// This file finds compressed data that the Go libraries accept, but the libraries of some consumers do not.

// isPortable reports whether all common clients can decompress src, which d has just decompressed without an error.
func (d *decompressor) isPortable(codec Codec, src []byte) bool {
	switch codec {
	case CodecGzip:
		// librdkafka reads only the first member, and aborts its process if that member is empty.
		return d.gzipMembers == 1
	case CodecSnappy:
		// Only the Java client reads concatenated streams, and it requires a positive version.
		return !hasXerialHeader(src) ||
			int32(binary.BigEndian.Uint32(src[len(xerialMagic):])) > 0 && !bytes.Contains(src[1:], []byte(xerialMagic))
	case CodecLZ4:
		return isPortableLZ4Frame(src)
	}
	return true
}

func isPortableLZ4Frame(src []byte) bool {
	// The Java client rejects linked blocks, other versions and reserved bits.
	const optionalFlags = lz4ContentChecksumFlag | lz4ContentSizeFlag | lz4BlockChecksumFlag
	flags, blockSize := src[len(lz4Magic)], src[len(lz4Magic)+1]
	if flags&^optionalFlags != lz4Version1Flag|lz4IndependentBlocksFlag || blockSize&0xcf != 0x40 {
		return false
	}
	at := lz4MinHeaderBytes
	if flags&lz4ContentSizeFlag != 0 {
		at += 8
	}
	for {
		blockHeader := binary.LittleEndian.Uint32(src[at:])
		at += 4
		size := int(blockHeader &^ lz4UncompressedBlockFlag)
		if size == 0 {
			return blockHeader == 0 // with the flag, the reference decoder sees an empty block instead of the end
		}
		if blockHeader&lz4UncompressedBlockFlag == 0 && !isPortableLZ4Block(src[at:at+size]) {
			return false
		}
		at += size
		if flags&lz4BlockChecksumFlag != 0 {
			at += 4
		}
	}
}

// These constants come from the LZ4 block format.
const (
	lz4OffsetBytes   = 2
	lz4MinMatchBytes = 4
	// A block with matches ends with at least lz4LastLiteralBytes of literals, and its last match starts at least
	// lz4LastMatchBytes before the end of its output.
	lz4LastLiteralBytes = 5
	lz4LastMatchBytes   = 12
)

// isPortableLZ4Block reports whether a block ends as the format requires. The reference decoder relies on that.
func isPortableLZ4Block(block []byte) bool {
	var literalBytes, matchBytes int
	for at := 0; at < len(block); {
		token := block[at]
		literalBytes, at = readLZ4Length(block, at+1, token>>4)
		at += literalBytes
		if at == len(block) {
			if matchBytes == 0 {
				return literalBytes > 0
			}
			return literalBytes >= lz4LastLiteralBytes && matchBytes+literalBytes >= lz4LastMatchBytes
		}
		matchBytes, at = readLZ4Length(block, at+lz4OffsetBytes, token&0x0f)
		matchBytes += lz4MinMatchBytes
	}
	return false
}

// readLZ4Length returns the length that starts with four bits of a token and may continue at block[at:].
func readLZ4Length(block []byte, at int, tokenBits byte) (length, next int) {
	length = int(tokenBits)
	for continues := tokenBits == 0x0f; continues && at < len(block); at++ {
		length += int(block[at])
		continues = block[at] == 0xff
	}
	return length, at
}
