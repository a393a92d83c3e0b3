package backup

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"iter"
	"slices"
	"sync"

	"github.com/klauspost/compress/s2"

	"felix/broker/internal/objstore"
	"felix/broker/internal/objstore/bucket"
	"felix/core/pace"
	"felix/wal/record"
)

const (
	objectMagic   = "FXB"
	objectVersion = 1
	headerBytes   = len(objectMagic) + 1
	// blockBytes limits the input of one call of the compressor, which is assembly code that Go cannot preempt.
	blockBytes = 256 << 10
	// MaxContentBytes limits the content of an object. It is twice the largest batch that a lane can store.
	MaxContentBytes = 512 << 20
	// maxObjectBytes leaves space for the headers of incompressible blocks.
	maxObjectBytes = MaxContentBytes + 1<<20
)

// ErrCorrupt reports that the store has returned an object that is not valid under its key.
var ErrCorrupt = errors.New("the object is corrupt")

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

func checksum(key string, data []byte) uint32 {
	return crc32.Update(crc32.Checksum([]byte(key), castagnoli), castagnoli, data)
}

// Encode returns the object that stores content under key, in a new slice. It yields the processor after each block.
func Encode(key string, content []byte) []byte {
	var e Encoder
	e.add(content)
	return e.Finish(key)
}

// An Encoder builds one object, and keeps only the compressed content in memory. It yields the processor after each block,
// and never copies more than a block at once. The zero value is ready for use.
type Encoder struct {
	blocks       [][]byte
	scratch      []byte
	contentBytes int
	storedBytes  int
}

// AddFrame adds a frame to the content. It does not retain body.
func (e *Encoder) AddFrame(kind byte, body []byte) {
	e.add(appendFrameHeader(nil, kind, body))
	e.add(body)
}

func (e *Encoder) add(content []byte) {
	e.contentBytes += len(content)
	for plain := range slices.Chunk(content, blockBytes) {
		e.scratch = s2.EncodeSnappy(e.scratch[:cap(e.scratch)], plain) // Snappy is a subset of S2.
		block := record.AppendBytes(nil, e.scratch)
		e.blocks = append(e.blocks, block)
		e.storedBytes += len(block)
		pace.Yield(len(plain))
	}
}

// ContentBytes returns the size of the content so far, which the caller must keep within MaxContentBytes.
func (e *Encoder) ContentBytes() int { return e.contentBytes }

// Finish returns the object that stores the content under key.
func (e *Encoder) Finish(key string) []byte {
	object := make([]byte, 0, headerBytes+e.storedBytes+crc32.Size)
	object = append(object, objectMagic...)
	object = append(object, objectVersion)
	sum := checksum(key, object)
	for _, block := range e.blocks {
		object = append(object, block...)
		sum = crc32.Update(sum, castagnoli, block)
		pace.Yield(len(block))
	}
	return binary.LittleEndian.AppendUint32(object, sum)
}

// Decode reverses Encode. Its errors wrap ErrCorrupt, or record.ErrUnknownFormat for an object of a later build.
func Decode(key string, object []byte) ([]byte, error) {
	end := len(object) - crc32.Size
	if end < headerBytes || !bytes.HasPrefix(object, []byte(objectMagic)) ||
		binary.LittleEndian.Uint32(object[end:]) != checksum(key, object[:end]) {
		return nil, fmt.Errorf("%w: its %d bytes have a wrong checksum", ErrCorrupt, len(object))
	}
	if version := object[headerBytes-1]; version != objectVersion {
		return nil, fmt.Errorf("the object has version %d: %w", version, record.ErrUnknownFormat)
	}
	// The sizes come first, so that the content needs only one allocation.
	blocks, totalBytes := object[headerBytes:end], 0
	err := forEachBlock(blocks, func(block []byte) error {
		size, err := s2.DecodedLen(block)
		if err != nil || size > min(blockBytes, MaxContentBytes-totalBytes) {
			return fmt.Errorf("a block has the invalid size %d", size)
		}
		totalBytes += size
		return nil
	})
	if err != nil {
		return nil, err
	}
	content := make([]byte, totalBytes)
	rest := content
	err = forEachBlock(blocks, func(block []byte) error {
		plain, err := s2.Decode(rest, block)
		rest = rest[len(plain):]
		return err
	})
	if err != nil {
		return nil, err
	}
	return content, nil
}

// forEachBlock passes each compressed block to visit. Its error wraps ErrCorrupt.
func forEachBlock(blocks []byte, visit func(block []byte) error) error {
	for len(blocks) > 0 {
		length, n := binary.Uvarint(blocks)
		if n <= 0 || length > uint64(len(blocks)-n) {
			return fmt.Errorf("%w: a block is incomplete", ErrCorrupt)
		}
		end := n + int(length)
		if err := visit(blocks[n:end]); err != nil {
			return fmt.Errorf("%w: %w", ErrCorrupt, err)
		}
		blocks = blocks[end:]
	}
	return nil
}

// Put encodes and uploads content, and returns the size of the object. The caller may reuse content even after an error.
func Put(ctx context.Context, store objstore.Store, key string, content []byte) (storedBytes int64, err error) {
	if len(content) > MaxContentBytes {
		return 0, fmt.Errorf("upload %s: its %d bytes exceed the limit of %d", key, len(content), MaxContentBytes)
	}
	object := Encode(key, content)
	if err := store.Put(ctx, key, object); err != nil {
		return 0, err
	}
	return int64(len(object)), nil
}

// PutMark stores the result of bucket.Key.Mark. The sweeper of the mark's timeline then checks the object.
func PutMark(ctx context.Context, store objstore.Store, mark bucket.Key) error {
	_, err := Put(ctx, store, mark.String(), nil)
	return err
}

// A ReadError wraps an error of the store or of Decode.
type ReadError struct {
	Key string
	Err error
}

func (e *ReadError) Error() string { return fmt.Sprintf("read %s: %v", e.Key, e.Err) }

func (e *ReadError) Unwrap() error { return e.Err }

// Get downloads an object and returns its content. Its error is a *ReadError.
func Get(ctx context.Context, store objstore.Store, key string) (content []byte, err error) {
	object, err := store.Get(ctx, key, 0, maxObjectBytes)
	if err == nil {
		content, err = Decode(key, object)
	}
	if err != nil {
		return nil, &ReadError{key, err}
	}
	return content, nil
}

// GetAll passes the contents of objects to handle, in the order of keys and on the caller's goroutine. At most parallel
// objects are in flight or in memory. It stops at the first error, and returns after all its requests have ended.
// It decompresses one object at a time, because a forged object of 26 kB can expand to MaxContentBytes.
func GetAll(
	ctx context.Context, store objstore.Store, keys iter.Seq[string], parallel int,
	handle func(key string, content []byte) error,
) error {
	type download struct {
		key    string
		object []byte
		err    error
	}
	var requests sync.WaitGroup
	defer requests.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	var window []chan download
	shrinkWindowTo := func(size int) error {
		for ; len(window) > size; window = window[1:] {
			d := <-window[0]
			if d.err != nil {
				return &ReadError{d.key, d.err}
			}
			content, err := Decode(d.key, d.object)
			if err != nil {
				return &ReadError{d.key, err}
			}
			if err := handle(d.key, content); err != nil {
				return err
			}
		}
		return nil
	}
	for key := range keys {
		done := make(chan download, 1)
		window = append(window, done)
		requests.Go(func() {
			object, err := store.Get(ctx, key, 0, maxObjectBytes)
			done <- download{key, object, err}
		})
		if err := shrinkWindowTo(parallel - 1); err != nil {
			return err
		}
	}
	return shrinkWindowTo(0)
}

// getLastFrame returns the body of the last frame of a kind in an object.
func getLastFrame(ctx context.Context, store objstore.Store, key string, want byte) (last []byte, err error) {
	frames, err := Get(ctx, store, key)
	if err != nil {
		return nil, err
	}
	err = ForEachFrameIn(frames, func(kind byte, body []byte) error {
		if kind == want {
			last = body
		} else if kind != FrameData {
			return CheckUnknownFrame(kind)
		}
		return nil
	})
	if err != nil {
		return nil, fmt.Errorf("read %s: %w", key, err)
	}
	if last == nil {
		return nil, fmt.Errorf("read %s: %w: it has no frame of kind %d", key, ErrCorrupt, want)
	}
	return last, nil
}
