package main

import (
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"felix/core/golden"
)

func TestNewerDataIsRejectedBeforeAnyFileIsWritten(t *testing.T) {
	t.Parallel()
	data := makeLog(t, 1)
	home := filepath.Dir(data) // also receives the context file
	marker := []byte(`{"required_version":999}`)
	marker = fmt.Appendf(nil, "%08x %s\n", crc32.Checksum(marker, crc32.MakeTable(crc32.Castagnoli)), marker)
	if err := errors.Join(
		os.WriteFile(filepath.Join(data, "meta", "version"), marker, 0o600),
		os.RemoveAll(filepath.Join(data, "tls")), // a start would recreate it
	); err != nil {
		t.Fatal(err)
	}
	common := []string{
		"--data", data, "--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0",
		"--ready-file", home + "/ready", "--tls-cert-export", home + "/cert.pem",
	}
	for _, flags := range [][]string{nil, {"--rejoin"}, {"--join", home + "/token"}} {
		ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
		defer cancel()
		cmd := exec.CommandContext(ctx, binary, slices.Concat(common, flags)...)
		cmd.Env = testEnviron(home)
		golden.CheckUnchanged(t, home, func() {
			if output, err := cmd.CombinedOutput(); err == nil || !strings.Contains(string(output), "the cluster version is 999") {
				t.Errorf("%q: %v\n%s", flags, err, output)
			}
		})
	}
}
