package kafkabatch

import (
	"encoding/binary"
	"math/bits"
)

// xxh32 returns the 32-bit xxHash of b with the seed 0, which is the checksum of LZ4 frames. It follows the xxHash
// specification, version 0.2. The LZ4 library does not export its implementation.
func xxh32(b []byte) uint32 {
	const prime1, prime2, prime3, prime4, prime5 = 2654435761, 2246822519, 3266489917, 668265263, 374761393
	le := binary.LittleEndian
	h := uint32(len(b))
	if len(b) < 16 {
		h += prime5
	} else {
		var v1, v2, v3, v4 uint32 = prime1 + prime2 - 1<<32, prime2, 0, 1<<32 - prime1
		for ; len(b) >= 16; b = b[16:] {
			v1 = bits.RotateLeft32(v1+le.Uint32(b)*prime2, 13) * prime1
			v2 = bits.RotateLeft32(v2+le.Uint32(b[4:])*prime2, 13) * prime1
			v3 = bits.RotateLeft32(v3+le.Uint32(b[8:])*prime2, 13) * prime1
			v4 = bits.RotateLeft32(v4+le.Uint32(b[12:])*prime2, 13) * prime1
		}
		h += bits.RotateLeft32(v1, 1) + bits.RotateLeft32(v2, 7) + bits.RotateLeft32(v3, 12) + bits.RotateLeft32(v4, 18)
	}
	for ; len(b) >= 4; b = b[4:] {
		h = bits.RotateLeft32(h+le.Uint32(b)*prime3, 17) * prime4
	}
	for _, c := range b {
		h = bits.RotateLeft32(h+uint32(c)*prime5, 11) * prime1
	}
	h = (h ^ h>>15) * prime2
	h = (h ^ h>>13) * prime3
	return h ^ h>>16
}
