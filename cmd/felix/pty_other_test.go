//go:build !linux

package main

import (
	"errors"
	"os"
	"syscall"
	"testing"
)

func openPTY(t testing.TB) (master, slave *os.File) {
	t.Skip("the pseudo-terminal tests run only on Linux")
	return nil, nil
}

func resizePTY(*os.File, int, int) error { return errors.ErrUnsupported }

func controllingTerminalAttr() *syscall.SysProcAttr { return nil }
