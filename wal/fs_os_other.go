//go:build !linux

package wal

func (f *osFile) Writev(bufs [][]byte, off int64) error { return f.writeEach(bufs, off) }
