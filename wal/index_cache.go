package wal

import (
	"fmt"
	"sync"
	"unsafe"

	"felix/core/intrusive"
	"felix/wal/record"
)

// An indexCache is an LRU cache of decoded pages of a lane's index files. It is safe for concurrent
// use, and its lock is not held during disk reads.
type indexCache struct {
	limitBytes int64

	mu    sync.Mutex
	pages map[indexPageKey]*cachedIndexPage
	lru   intrusive.List[cachedIndexPage] // least recently used first
	bytes int64
}

type indexPageKey struct {
	file   *pooledFile
	number uint32
}

type cachedIndexPage struct {
	key indexPageKey
	*indexPage
	link intrusive.Link[cachedIndexPage]
}

// memoryBytes estimates the heap that the page and its cache entry take.
func (p *cachedIndexPage) memoryBytes() int64 {
	const entryBytes = 256
	refBytes := len(p.refs) * int(unsafe.Sizeof(batchRef{}))
	childBytes := len(p.children) * int(unsafe.Sizeof(indexChild{}))
	return int64(entryBytes + refBytes + childBytes)
}

// visitLeaves calls visit with the references of consecutive leaves until it returns false. It starts
// with the leaf that would hold the given offset. file is the index file of seg.
func (c *indexCache) visitLeaves(
	seg *segment, file *pooledFile, shard uint64, offset record.Offset, visit func([]batchRef) bool,
) error {
	number := uint32(0)
	page, err := c.page(seg, indexPageKey{file, number})
	for err == nil && page.level > 0 {
		if len(page.children) == 0 {
			return nil
		}
		level := page.level
		number = page.childFor(shard, offset)
		page, err = c.page(seg, indexPageKey{file, number})
		if err == nil && page.level != level-1 {
			return errBadIndexPage
		}
	}
	for err == nil && visit(page.refs) && !page.isLastLeaf {
		number++
		page, err = c.page(seg, indexPageKey{file, number})
	}
	return err
}

// page returns a page of the index file of seg, reading it if it is not cached.
func (c *indexCache) page(seg *segment, key indexPageKey) (*indexPage, error) {
	if page := c.get(key); page != nil {
		return page, nil
	}
	buf := make([]byte, blockSize)
	err := key.file.withFile(func(f File) error {
		pos := int64(key.number) * blockSize
		prefetch(f, pos, blockSize)
		_, err := f.ReadAt(buf, pos)
		return err
	})
	if err != nil {
		return nil, err
	}
	page, err := parseIndexPage(&seg.segmentHeader, key.number, buf)
	if err != nil {
		return nil, fmt.Errorf("page %d: %w", key.number, err)
	}
	c.put(&cachedIndexPage{key: key, indexPage: page})
	return page, nil
}

func (c *indexCache) get(key indexPageKey) *indexPage {
	c.mu.Lock()
	defer c.mu.Unlock()
	page := c.pages[key]
	if page == nil {
		return nil
	}
	c.lru.MoveToBack(&page.link)
	return page.indexPage
}

// put adds a page and evicts the least recently used pages in excess of the limit.
func (c *indexCache) put(page *cachedIndexPage) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.pages[page.key] != nil {
		return // another reader was faster
	}
	if c.pages == nil {
		c.pages = map[indexPageKey]*cachedIndexPage{}
	}
	c.pages[page.key] = page
	c.lru.PushBack(page, &page.link)
	c.bytes += page.memoryBytes()
	for c.bytes > c.limitBytes {
		oldest := c.lru.Front()
		c.lru.Remove(&oldest.link)
		delete(c.pages, oldest.key)
		c.bytes -= oldest.memoryBytes()
	}
}
