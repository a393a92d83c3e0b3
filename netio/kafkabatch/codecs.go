package kafkabatch

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"sync"

	"github.com/klauspost/compress/gzip"
	"github.com/klauspost/compress/snappy"
	"github.com/klauspost/compress/zstd"
	"github.com/pierrec/lz4/v4"

	"felix/core/poison"
)

const (
	// A decompressor's buffer starts at minBufferBytes, or at expectedRatio times the compressed size if that is
	// more. JSON records typically have a ratio of 2.5 to 5.5.
	minBufferBytes = 64 << 10
	expectedRatio  = 8
	// bufferGrowthFactor applies when the buffer was too small. Decompression then starts again, so the failed
	// attempts together cost at most 4/3 of the last failed attempt.
	bufferGrowthFactor = 4
	// maxPooledBufferBytes limits the buffer that an idle decompressor keeps.
	maxPooledBufferBytes = 8 << 20
	// maxZstdWindowBytes is the largest window that the reference decoder, and so most consumers, accept.
	maxZstdWindowBytes = 128 << 20
)

// A decompressor holds the reusable state of the codecs. Each codec decompresses into an empty slice without
// exceeding its capacity, and returns errOutputLimit if the output does not fit. One call owns it until release.
type decompressor struct {
	buffer []byte // its length is that of the last result
	source bytes.Reader
	gzip   gzip.Reader
	zstd   *zstd.Decoder // created on first use

	gzipMembers int // in the last gzip stream
}

var decompressors = sync.Pool{New: func() any { return new(decompressor) }}

// release returns d to the pool, which invalidates the result of decompress.
func (d *decompressor) release() {
	d.source.Reset(nil)
	poison.Fill(d.buffer)
	d.buffer = d.buffer[:0]
	if cap(d.buffer) > maxPooledBufferBytes {
		d.buffer = nil
	}
	decompressors.Put(d)
}

// decompress returns the decompressed form of src, which has at most maxBytes.
func (d *decompressor) decompress(codec Codec, src []byte, maxBytes int) ([]byte, error) {
	if maxBytes <= 0 {
		return nil, tooLarge(maxBytes)
	}
	size := min(max(cap(d.buffer), minBufferBytes, expectedRatio*len(src)), maxBytes)
	for {
		if size > cap(d.buffer) {
			d.buffer = make([]byte, size)
		}
		out, err := d.decompressInto(d.buffer[:0:size], codec, src)
		switch {
		case err == nil:
			d.buffer = d.buffer[:len(out)]
			return out, nil
		case err != errOutputLimit:
			return nil, fmt.Errorf("%w: decompress records: %w", ErrCorrupt, err)
		case size == maxBytes:
			return nil, tooLarge(maxBytes)
		}
		size = min(size*bufferGrowthFactor, maxBytes)
	}
}

func (d *decompressor) decompressInto(dst []byte, codec Codec, src []byte) ([]byte, error) {
	switch codec {
	case CodecGzip:
		return d.decompressGzip(dst, src)
	case CodecSnappy:
		return decompressSnappy(dst, src)
	case CodecLZ4:
		return decompressLZ4(dst, src)
	default:
		return d.decompressZstd(dst, src)
	}
}

func (d *decompressor) decompressGzip(dst, src []byte) (out []byte, err error) {
	d.source.Reset(src)
	for d.gzipMembers = 1; ; d.gzipMembers++ {
		dst, err = d.appendGzipMember(dst)
		if err != nil || d.source.Len() == 0 {
			return dst, err
		}
	}
}

func (d *decompressor) appendGzipMember(dst []byte) ([]byte, error) {
	err := d.gzip.Reset(&d.source)
	if err != nil {
		return nil, err
	}
	d.gzip.Multistream(false)
	for err == nil && len(dst) < cap(dst) {
		var n int
		n, err = d.gzip.Read(dst[len(dst):cap(dst)])
		dst = dst[:len(dst)+n]
	}
	if err == nil {
		// The buffer is full, which is correct only if the member ends here.
		_, err = io.ReadFull(&d.gzip, make([]byte, 1))
		if err == nil {
			return nil, errOutputLimit
		}
	}
	if err != io.EOF {
		return nil, err
	}
	return dst, nil
}

func (d *decompressor) decompressZstd(dst, src []byte) ([]byte, error) {
	if d.zstd == nil {
		// A decoder without a stream has no goroutines, so it does not have to be closed.
		decoder, err := zstd.NewReader(nil, zstd.WithDecoderConcurrency(1), zstd.WithDecodeAllCapLimit(true),
			zstd.WithDecoderMaxWindow(maxZstdWindowBytes))
		if err != nil {
			panic("BUG: kafkabatch: invalid zstd options: " + err.Error())
		}
		d.zstd = decoder
	}
	out, err := d.zstd.DecodeAll(src, dst)
	if errors.Is(err, zstd.ErrDecoderSizeExceeded) || errors.Is(err, zstd.ErrWindowSizeExceeded) {
		return nil, errOutputLimit
	}
	return out, err
}

// The Java client wraps snappy blocks in the format of the xerial library: a magic number, two versions of
// four bytes, and blocks that each follow a big-endian u32 length. Other clients send one raw block.
const (
	xerialMagic       = "\x82SNAPPY\x00"
	xerialHeaderBytes = len(xerialMagic) + 8
)

func decompressSnappy(dst, src []byte) ([]byte, error) {
	if !hasXerialHeader(src) {
		return appendSnappyBlock(dst, src)
	}
	for len(src) > 0 {
		if hasXerialHeader(src) { // streams may be concatenated
			src = src[xerialHeaderBytes:]
			continue
		}
		if len(src) < 4 || uint64(binary.BigEndian.Uint32(src)) > uint64(len(src)-4) {
			return nil, errors.New("snappy: truncated block")
		}
		end := 4 + int(binary.BigEndian.Uint32(src))
		var err error
		dst, err = appendSnappyBlock(dst, src[4:end])
		if err != nil {
			return nil, err
		}
		src = src[end:]
	}
	return dst, nil
}

func hasXerialHeader(b []byte) bool {
	return len(b) >= xerialHeaderBytes && string(b[:len(xerialMagic)]) == xerialMagic
}

func appendSnappyBlock(dst, block []byte) ([]byte, error) {
	size, err := snappy.DecodedLen(block)
	if err != nil {
		return nil, err
	}
	if size > cap(dst)-len(dst) {
		return nil, errOutputLimit
	}
	_, err = snappy.DecodeStrict(dst[len(dst):len(dst)+size], block) // Decode also accepts S2, unlike consumers
	return dst[:len(dst)+size], err
}

// These constants come from the LZ4 frame format, version 1.6.
const (
	lz4Magic          = "\x04\x22\x4d\x18"
	lz4MinHeaderBytes = len(lz4Magic) + 3 // flags, block size and checksum

	lz4DictionaryFlag        = 0x01
	lz4ContentChecksumFlag   = 0x04
	lz4ContentSizeFlag       = 0x08
	lz4BlockChecksumFlag     = 0x10
	lz4IndependentBlocksFlag = 0x20
	lz4Version1Flag          = 0x40

	lz4UncompressedBlockFlag = 1 << 31
)

var errTruncatedLZ4 = errors.New("lz4: truncated frame")

// decompressLZ4 decompresses one LZ4 frame. It does not use lz4.Reader, which takes two buffers of the
// frame's declared block size, up to 8 MiB each, even for a few bytes of input. It verifies the frame's checksums
// and content size, because consumers do.
func decompressLZ4(dst, src []byte) ([]byte, error) {
	if len(src) < lz4MinHeaderBytes || string(src[:len(lz4Magic)]) != lz4Magic {
		return nil, errors.New("lz4: missing frame header")
	}
	if _, err := lz4.ValidFrameHeader(src); err != nil {
		return nil, err
	}
	flags := src[len(lz4Magic)]
	if flags&lz4DictionaryFlag != 0 {
		return nil, errors.New("lz4: the frame needs a dictionary")
	}
	maxBlockBytes := 1 << (8 + 2*(src[len(lz4Magic)+1]>>4&7))
	optionalBytes := func(flag byte, size int) int {
		if flags&flag == 0 {
			return 0
		}
		return size
	}
	at := lz4MinHeaderBytes + optionalBytes(lz4ContentSizeFlag, 8)
	for {
		if len(src)-at < 4 {
			return nil, errTruncatedLZ4
		}
		blockHeader := binary.LittleEndian.Uint32(src[at:])
		at += 4
		if blockHeader&^lz4UncompressedBlockFlag == 0 { // as in the Java client
			break
		}
		size := int(blockHeader &^ lz4UncompressedBlockFlag)
		if size+optionalBytes(lz4BlockChecksumFlag, 4) > len(src)-at {
			return nil, errTruncatedLZ4
		}
		if size > maxBlockBytes {
			return nil, fmt.Errorf("lz4: a block has %d bytes, but the frame allows %d", size, maxBlockBytes)
		}
		block := src[at : at+size]
		if flags&lz4BlockChecksumFlag != 0 && binary.LittleEndian.Uint32(src[at+size:]) != xxh32(block) {
			return nil, errors.New("lz4: block checksum mismatch")
		}
		at += size + optionalBytes(lz4BlockChecksumFlag, 4)
		free := dst[len(dst):cap(dst)]
		if blockHeader&lz4UncompressedBlockFlag != 0 {
			if size > len(free) {
				return nil, errOutputLimit
			}
			dst = append(dst, block...)
			continue
		}
		var window []byte
		if flags&lz4IndependentBlocksFlag == 0 {
			window = dst
		}
		n, err := lz4.UncompressBlockWithDict(block, free[:min(len(free), maxBlockBytes)], window)
		if err != nil && len(free) < maxBlockBytes {
			return nil, errOutputLimit // the library returns the same error for a corrupt block
		}
		if err != nil {
			return nil, err
		}
		dst = dst[:len(dst)+n]
	}
	if end := at + optionalBytes(lz4ContentChecksumFlag, 4); end != len(src) {
		return nil, fmt.Errorf("lz4: the frame has %d bytes, but the data has %d", end, len(src))
	}
	if flags&lz4ContentChecksumFlag != 0 && binary.LittleEndian.Uint32(src[at:]) != xxh32(dst) {
		return nil, errors.New("lz4: content checksum mismatch")
	}
	if flags&lz4ContentSizeFlag != 0 && binary.LittleEndian.Uint64(src[len(lz4Magic)+2:]) != uint64(len(dst)) {
		return nil, errors.New("lz4: content size mismatch")
	}
	return dst, nil
}
