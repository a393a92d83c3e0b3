package broker

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"felix/client"
)

// Each file of a data directory is removed, emptied, truncated, corrupted, and replaced with
// another broker's file. The outcome of the next start must match the table in the package comment
// of datadir.
func TestStartWithMissingOrCorruptFiles(t *testing.T) {
	if testing.Short() {
		t.Skip("starts a broker 40 times, each as the tests of restarts do")
	}
	t.Parallel()
	const records = 24
	record := func(i int) []byte { return bytes.Repeat(fmt.Appendf(nil, "record %02d ", i), 10<<10) }
	ctx := longContext(t)
	good, other := t.TempDir(), t.TempDir()
	config := Config{Cores: 1, Log: LogConfig{SegmentBytes: 1 << 20}}
	for _, config.DataDir = range []string{good, other} {
		b := mustStart(t, config)
		c := mustDial(t, b)
		for i := range records {
			if _, err := c.Publish(ctx, "orders", record(i)); err != nil {
				t.Fatal(err)
			}
		}
		if err := b.CreateStream(ctx, StreamConfig{Name: "last", Durable: true}); err != nil {
			t.Fatal(err)
		}
		c.Close()
		if err := b.Close(); err != nil {
			t.Fatal(err)
		}
	}
	name := func(file string) string { // segments are named by 16 digits
		dir, base := filepath.Split(file)
		if number, suffix, ok := strings.Cut(base, "."); ok && dir == "lanes/lane-0/" {
			base = strings.Repeat("0", 16-len(number)) + number + "." + suffix
		}
		return filepath.Join(dir, base)
	}
	for _, made := range []string{"lanes/lane-0/f0.spare", "lanes/lane-0/f1.new"} {
		for _, data := range []string{good, other} {
			if err := os.WriteFile(filepath.Join(data, name(made)), make([]byte, 1<<20), 0o600); err != nil {
				t.Fatal(err)
			}
		}
	}

	// start starts a broker and returns the outcome in the table's terms.
	start := func(t *testing.T, data, file string) string {
		config := config
		config.DataDir = data
		b, err := startInTestMode(ctx, config)
		if err != nil {
			if !strings.Contains(err.Error(), file) {
				t.Errorf("%q does not name %s", err, file)
			}
			return "rejected"
		}
		defer b.Close()
		if _, err := b.catalog.Streams.Get(DefaultName, DefaultName, "last"); err != nil {
			t.Error(err)
		}
		c := mustDial(t, b)
		defer c.Close()
		lost, lastLogged := 0, ""
		for i := range records {
			page, err := c.ReadPage(ctx, "orders", 0, client.Offset(i), client.ReadOptions{MaxRecords: 1})
			switch {
			case errors.Is(err, client.ErrStorage):
				lost++
				lastLogged += err.Error() + "\n"
			case err != nil || len(page.Records) != 1 || !bytes.Equal(page.Records[0].Data, record(i)):
				t.Errorf("record %d: %d records, %v", i, len(page.Records), err)
			}
		}
		ack, err := c.Publish(ctx, "orders", []byte("x"))
		if err != nil || ack.Offset < records || ack.Offset > records && lost == 0 {
			t.Errorf("%+v, %v", ack, err)
		}
		warnings := strings.Join(faultTexts(b), "\n")
		if lost == 0 && warnings == "" {
			return "intact"
		}
		if lost == 0 && len(faultTexts(b)) == 1 && b.catalog.IsRetentionPaused() {
			return "paused"
		}
		if lastLogged += warnings; lost == 0 || lost == records || !strings.Contains(lastLogged, filepath.Base(file)) {
			t.Errorf("%d records are lost, and nothing names the file: %s", lost, lastLogged)
		}
		return "partial"
	}

	text, err := os.ReadFile("internal/catalog/datadir/doc.go")
	if err != nil {
		t.Fatal(err)
	}
	_, table, _ := strings.Cut(string(text), "missing   empty     truncated flipped   foreign\n")
	table, _, _ = strings.Cut(table, "//\n")
	listed := map[string]bool{}
	for row := range strings.Lines(table) {
		cells := strings.Fields(row)[1:]
		file := name(cells[0])
		listed[file] = true
		for i, fault := range []string{"missing", "empty", "truncated", "flipped", "foreign"} {
			if cells[i+1] == "-" {
				continue
			}
			t.Run(cells[0]+" "+fault, func(t *testing.T) {
				data := t.TempDir()
				if err := os.CopyFS(data, os.DirFS(good)); err != nil {
					t.Fatal(err)
				}
				path := filepath.Join(data, file)
				info, err := os.Stat(path)
				if err != nil {
					t.Fatal(err)
				}
				if fault == "missing" || fault == "foreign" || info.IsDir() {
					if err := os.RemoveAll(path); err != nil {
						t.Fatal(err)
					}
				}
				switch {
				case fault == "missing":
				case fault == "foreign" && info.IsDir():
					err = os.CopyFS(path, os.DirFS(filepath.Join(other, file)))
				case fault == "foreign":
					var content []byte
					if content, err = os.ReadFile(filepath.Join(other, file)); err == nil {
						err = os.WriteFile(path, content, info.Mode())
					}
				case info.IsDir():
					err = os.Mkdir(path, 0o700)
				default:
					var content []byte
					if content, err = os.ReadFile(path); err != nil {
						t.Fatal(err)
					}
					switch {
					case fault == "empty":
						content = nil
					case fault == "truncated":
						content = content[:len(content)/2]
					case len(content) > 0:
						content[len(content)/2] ^= 0x10
					}
					err = os.WriteFile(path, content, info.Mode())
				}
				if err != nil {
					t.Fatal(err)
				}
				before, _ := os.ReadFile(path) // empty for a directory or a missing file
				got := start(t, data, path)
				if got != cells[i+1] {
					t.Errorf("%s, doc.go says %s", got, cells[i+1])
				}
				if after, _ := os.ReadFile(path); got == "rejected" && !bytes.Equal(after, before) {
					t.Errorf("a rejected start has changed %s from %d to %d bytes", file, len(before), len(after))
				}
			})
		}
	}
	err = filepath.WalkDir(good, func(path string, e os.DirEntry, err error) error {
		file, _ := filepath.Rel(good, path)
		if err == nil && !e.IsDir() && !listed[file] && !strings.Contains(file, ".seg") {
			t.Errorf("doc.go does not list %s", file)
		}
		return err
	})
	if err != nil {
		t.Error(err)
	}
}

// A broker does not start if its lane directories have been swapped.
func TestSwappedLanes(t *testing.T) {
	t.Parallel()
	config := Config{DataDir: t.TempDir(), Cores: 2, Log: LogConfig{SegmentBytes: 1 << 20}}
	if err := mustStart(t, config).Close(); err != nil {
		t.Fatal(err)
	}
	lane := func(name string) string { return filepath.Join(config.DataDir, "lanes", name) }
	for _, move := range [][2]string{{"lane-0", "x"}, {"lane-1", "lane-0"}, {"x", "lane-1"}} {
		if err := os.Rename(lane(move[0]), lane(move[1])); err != nil {
			t.Fatal(err)
		}
	}
	b, err := startInTestMode(testContext(t), config)
	if err == nil {
		b.Close()
		t.Fatal("a broker started")
	}
	for id, name := range []string{"lane-0", "lane-1"} {
		want := fmt.Sprintf("belongs to lane %d and this directory is opened as lane %d", 1-id, id)
		if !strings.Contains(err.Error(), lane(name)) || !strings.Contains(err.Error(), want) {
			t.Errorf("%q lacks %s, %q", err, lane(name), want)
		}
	}
}
