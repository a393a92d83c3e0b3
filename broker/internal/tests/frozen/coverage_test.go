package frozen

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"maps"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard/changelog"
	"felix/core/compat"
	"felix/wal"
	"felix/wal/record"
)

// storedConstants says where the source code declares each class of stored values. The pattern
// matches the name of a constant, followed by a space and its type, if it has one.
var storedConstants = []struct{ class, dir, pattern string }{
	{"catalog op", "../../catalog", `^op[A-Z]`},
	{"batch kind", "../../../../wal", ` Kind$`},
	{"extension", "../../../../wal", `^Ext[A-Z]\w* uint8$`},
	{"slot", "../../base/model", `^Slot[A-Z]`},
	{"changelog kind", "../../shard/changelog", `^Kind\w+ Kind$`},
	{"group op", "../../queue/queuestate", ` op$`},
}

// storedTexts identifies the formats that no constant stands for, by a text in a file.
var storedTexts = map[string]string{
	"reset of an identity": `"resets":`,
	"incarnations":         `"incarnations":`,
	"minimum offset":       `"min_offset":`,
	"default retention":    `"default_retention":`,
	"subgroup":             "default/1\x06shared",
}

// absentConstants lists the constants that no archive contains, with the reasons.
var absentConstants = map[string]string{
	"catalog op opSetVersion":     "a new data directory starts at the newest version",
	"extension ExtTrace":          "no broker writes it",
	"extension ExtExpiry":         "no broker writes it",
	"extension ExtOffsetsPresent": "no broker writes it",
	"slot SlotNoOp":               "it marks a change, and is never written as a slot",
}

func TestArchivesContainEveryStoredConstant(t *testing.T) {
	found := inventory{}
	for v := compat.First; v <= compat.Supported().Max; v++ {
		for _, archive := range archivesOf(v) {
			unpack(t, v, archive, found.addFile)
		}
	}
	for _, suffix := range []string{".seg", ".compacted", ".index"} {
		if !found["file "+suffix] {
			t.Errorf("no archive has a file that ends in %s", suffix)
		}
	}
	for _, format := range append(slices.Collect(maps.Keys(storedTexts)), "gap", "directory version 2") {
		if !found["format "+format] {
			t.Errorf("no archive contains the format %q", format)
		}
	}
	for _, c := range storedConstants {
		for name, value := range declaredConstants(t, c.dir, regexp.MustCompile(c.pattern)) {
			_, isListed := absentConstants[c.class+" "+name]
			switch isFound := found[c.class+" "+value]; {
			case !isFound && !isListed:
				t.Errorf(`no archive contains the %s %s; see "Frozen data" in CONTRIBUTING.md`, c.class, name)
			case isFound && isListed:
				t.Errorf("an archive contains the %s %s; remove it from absentConstants", c.class, name)
			}
		}
	}
}

// An inventory is a set of stored values, each as its class and its Go literal.
type inventory map[string]bool

func (found inventory) add(class string, value any) { found[fmt.Sprintf("%s %v", class, value)] = true }

var catalogOp = regexp.MustCompile(`"op":("\w+")`)

func (found inventory) addFile(name string, content []byte) {
	found.add("file", path.Ext(name))
	for format, text := range storedTexts {
		if name != notesFile && bytes.Contains(content, []byte(text)) {
			found.add("format", format)
		}
	}
	switch path.Ext(name) {
	case ".journal":
		for _, match := range catalogOp.FindAllSubmatch(content, -1) {
			found.add("catalog op", string(match[1]))
		}
	case ".seg", ".compacted":
		for at := 0; at < len(content); at += blockBytes {
			if bytes.HasPrefix(content[at:], []byte("FXG1")) {
				wal.Batches(batchesOfGroup(content[at:]))(found.addBatch)
			}
		}
	}
}

// batchesOfGroup converts a commit group to the input of wal.Batches. wal/doc.go has the layout.
func batchesOfGroup(group []byte) []byte {
	const headerBytes, entryBytes, previousEndBytes = 112, 32, 16
	le := binary.LittleEndian
	entries := uint32(le.Uint16(group[60:]))
	directoryEnd := headerBytes + entries*entryBytes
	bodyStart := directoryEnd + uint32(le.Uint16(group[62:]))*previousEndBytes
	body := group[bodyStart:][:le.Uint32(group[56:])]
	return slices.Concat(le.AppendUint32(nil, entries), group[headerBytes:directoryEnd], body)
}

func (found inventory) addBatch(b *wal.Batch) bool {
	found.add("batch kind", uint8(b.Kind))
	if b.Gap > 0 {
		found.add("format", "gap")
	}
	if b.Kind == wal.KindSnapshotSlot && b.Slot == model.SlotHistoryDirectory && len(b.Records) > 0 {
		found.add("format", fmt.Sprint("directory version ", b.Records[0]))
	}
	for extension := range 256 {
		if _, ok := b.Extension(uint8(extension)); ok {
			found.add("extension", extension)
		}
	}
	const lastPartitionSlot = 250
	switch {
	case b.Kind == wal.KindSnapshotSlot && b.Slot >= model.SlotFirstPartition && b.Slot <= lastPartitionSlot:
		found.add("slot", model.SlotFirstPartition)
		found.add("changelog kind", uint8(changelog.KindOf(b.Slot)))
	case b.Kind == wal.KindSnapshotSlot:
		found.add("slot", b.Slot)
	case b.Kind == wal.KindRecords && b.Shard&model.ChangelogIDBit != 0:
		for change := range record.All(b.Records) {
			if change[0] >= model.SlotFirstPartition && changelog.KindOf(change[0]) == changelog.KindGroup {
				found.add("group op", change[1])
			}
		}
	}
	return true
}

// declaredConstants returns the literals of a package's matching constants by name.
func declaredConstants(t *testing.T, dir string, pattern *regexp.Regexp) map[string]string {
	constants := map[string]string{}
	visit := func(node ast.Node) bool {
		spec, ok := node.(*ast.ValueSpec)
		if !ok {
			_, isFunction := node.(*ast.FuncDecl)
			return !isFunction
		}
		for i, value := range spec.Values {
			literal, ok := value.(*ast.BasicLit)
			if ok && pattern.MatchString(fmt.Sprintf("%v %v", spec.Names[i], spec.Type)) {
				constants[spec.Names[i].Name] = literal.Value
			}
		}
		return false
	}
	paths, err := filepath.Glob(filepath.Join(dir, "*.go"))
	must(t, err)
	for _, name := range paths {
		if !strings.HasSuffix(name, "_test.go") {
			file, err := parser.ParseFile(token.NewFileSet(), name, nil, parser.SkipObjectResolution)
			must(t, err)
			ast.Inspect(file, visit)
		}
	}
	if len(constants) == 0 {
		t.Errorf("no constant in %s matches %v; correct storedConstants", dir, pattern)
	}
	return constants
}
