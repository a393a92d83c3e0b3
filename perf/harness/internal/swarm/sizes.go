package swarm

import (
	"go/ast"
	"go/constant"
	"go/parser"
	"go/token"
	"go/types"
	"io/fs"
	"maps"
	"math"
	"path/filepath"
	"slices"
	"strings"
)

const (
	defaultFrameBytes = 16 << 20
	// maxDurableRecordBytes is the limit in docs/reference/limits.md.
	maxDurableRecordBytes = 12<<20 - 64<<10
	// minThresholdBytes excludes the sizes of headers and fields, which the tiny records cover.
	minThresholdBytes = 64
	// maxOverheadBytes exceeds the framing that any layer adds to a record without attributes. A threshold that
	// applies to the framed record is therefore at most this far above the payload size that reaches it.
	maxOverheadBytes = 160
)

// productFolders lists the folders whose constants are thresholds.
var productFolders = []string{"core", "netio", "wal", "fanout", "replicate", "broker", "client"}

// findThresholds returns the sizes at which the code may change its behaviour, in ascending order. These are the
// values of all constants with "Bytes" or "Size" in their name, and the powers of two, which cover size classes
// and settings. root is the directory of the root module.
func findThresholds(root string) ([]int, error) {
	files := token.NewFileSet()
	packages := make(map[string][]*ast.File)
	for _, folder := range productFolders {
		err := filepath.WalkDir(filepath.Join(root, folder), func(path string, _ fs.DirEntry, err error) error {
			if err != nil || !strings.HasSuffix(path, ".go") || strings.HasSuffix(path, "_test.go") {
				return err
			}
			file, err := parser.ParseFile(files, path, nil, parser.SkipObjectResolution)
			packages[filepath.Dir(path)] = append(packages[filepath.Dir(path)], file)
			return err
		})
		if err != nil {
			return nil, err
		}
	}
	sizes := make(map[int]bool)
	for size := minThresholdBytes; size <= defaultFrameBytes; size *= 2 {
		sizes[size] = true
	}
	for dir, sources := range packages {
		// Imports are not resolved, so the checker reports errors. It still evaluates local constants.
		config := types.Config{IgnoreFuncBodies: true, Error: func(error) {}}
		checked, _ := config.Check(dir, files, sources, nil)
		for _, name := range checked.Scope().Names() {
			if size := sizeConstant(checked.Scope().Lookup(name)); size >= minThresholdBytes && size <= defaultFrameBytes {
				sizes[size] = true
			}
		}
	}
	return slices.Sorted(maps.Keys(sizes)), nil
}

// sizeConstant returns the value of an integer constant whose name suggests a size, and otherwise 0.
func sizeConstant(object types.Object) int {
	c, ok := object.(*types.Const)
	isSize := strings.Contains(object.Name(), "Bytes") || strings.Contains(object.Name(), "Size")
	if !ok || !isSize || c.Val().Kind() != constant.Int {
		return 0
	}
	value, _ := constant.Int64Val(c.Val())
	return int(value)
}

// A sizeMix is the distribution of the payload sizes in one stream. It has a few classes, because a mix of two
// or three very different sizes defeats estimates that a smooth distribution does not.
type sizeMix struct {
	classes         []func(random) int // a class is repeated according to its weight
	hasLargeRecords bool               // some sizes are about largeRecordBytes or more
}

// newSizeMix returns the distribution for the named stream.
func (t *trial) newSizeMix(stream string) sizeMix {
	var mix sizeMix
	add := func(r random, class func(random) int) {
		mix.classes = append(mix.classes, slices.Repeat([]func(random) int{class}, pick(r, 1, 4, 16))...)
	}
	add(t.plan.random("small records "+stream), func(r random) int { return r.between(17, 300) })
	if r := t.plan.random("tiny-records " + stream); t.has("tiny-records") {
		add(r, func(r random) int { return pick(r, 0, 1, r.between(2, 16)) })
	}
	if r := t.plan.random("mixed-sizes " + stream); t.has("mixed-sizes") {
		for range r.between(1, 2) {
			size := int(math.Exp2(10 + 8*r.Float64()))
			add(r, func(r random) int { return size + r.IntN(size/8) })
		}
	}
	if r := t.plan.random("threshold-sizes " + stream); t.has("threshold-sizes") {
		for range r.between(2, 5) {
			threshold := t.pickThreshold(r)
			mix.hasLargeRecords = mix.hasLargeRecords || threshold >= largeRecordBytes
			add(r, func(r random) int { return sizeNear(r, threshold) })
		}
	}
	if t.has("mixed-sizes") && t.isCompacted(stream) {
		mix.classes = append(mix.classes, func(r random) int {
			if r.chance(0.9) { // Otherwise a few records would use up the budget.
				return r.between(17, 300)
			}
			return sizeNear(r, pick(r, chunkBytes/2, chunkBytes))
		})
	}
	if t.has("maximum-size") {
		mix.hasLargeRecords = true
		mix.classes = append(mix.classes, func(r random) int {
			limit := min(t.frameBytes, pick(r, defaultFrameBytes, maxDurableRecordBytes))
			return sizeNear(r, limit-pick(r, 0, 1024))
		})
	}
	return mix
}

// pickThreshold returns a threshold that is less than the largest frame.
func (t *trial) pickThreshold(r random) int {
	count, _ := slices.BinarySearch(t.env.thresholds, t.frameBytes)
	return pick(r, t.env.thresholds[:count]...)
}

// sizeNear returns a size that is just below or above the threshold, either by itself or with its framing.
func sizeNear(r random, threshold int) int {
	if r.chance(0.5) {
		return threshold + r.between(-1, 1)
	}
	return max(threshold-r.IntN(maxOverheadBytes), 0)
}

func (m sizeMix) draw(r random) int { return pick(r, m.classes...)(r) }
