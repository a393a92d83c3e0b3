package main

import (
	"bytes"
	"crypto/sha256"
	"debug/buildinfo"
	"fmt"
	"maps"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"runtime/debug"
	"slices"
	"strings"
	"time"

	cdx "github.com/CycloneDX/cyclonedx-go"
)

// noticesFile is the path of the third-party license notices below /usr.
const noticesFile = "share/doc/felix/copyright"

// buildSBOM returns a CycloneDX software bill of materials. It is derived from the executables'
// build information, so it lists exactly the modules that were linked.
func (r *release) buildSBOM(programs fileTree) ([]byte, error) {
	byRef := map[string]cdx.Component{}
	var dependencies []cdx.Dependency
	for _, file := range programs.names() {
		info, err := buildinfo.Read(bytes.NewReader(programs[file]))
		if err != nil {
			return nil, fmt.Errorf("%s: %w", file, err)
		}
		byRef[file] = cdx.Component{
			BOMRef: file, Type: cdx.ComponentTypeApplication, Name: path.Base(file), Version: r.version,
			Hashes: &[]cdx.Hash{{Algorithm: cdx.HashAlgoSHA256, Value: fmt.Sprintf("%x", sha256.Sum256(programs[file]))}},
		}
		var refs []string
		for _, m := range append(info.Deps, &debug.Module{Path: "stdlib", Version: info.GoVersion[len("go"):]}) {
			ref := "pkg:golang/" + m.Path + "@" + strings.ReplaceAll(m.Version, "+", "%2B")
			byRef[ref] = cdx.Component{
				BOMRef: ref, Type: cdx.ComponentTypeLibrary, Name: m.Path, Version: m.Version, PackageURL: ref,
			}
			refs = append(refs, ref)
		}
		dependencies = append(dependencies, cdx.Dependency{Ref: file, Dependencies: &refs})
	}
	components := slices.SortedFunc(maps.Values(byRef), func(a, b cdx.Component) int {
		return strings.Compare(a.BOMRef, b.BOMRef)
	})
	bom := cdx.NewBOM()
	bom.Components, bom.Dependencies = &components, &dependencies
	bom.Metadata = &cdx.Metadata{
		Timestamp: r.commitTime.Format(time.RFC3339),
		Component: &cdx.Component{Type: cdx.ComponentTypeApplication, Name: "felix", Version: r.version},
	}
	if projectLicense != "" {
		bom.Metadata.Component.Licenses = &cdx.Licenses{{Expression: projectLicense}}
	}
	var text bytes.Buffer
	err := cdx.NewBOMEncoder(&text, cdx.BOMFileFormatJSON).SetPretty(true).EncodeVersion(bom, cdx.SpecVersion1_6)
	return text.Bytes(), err
}

var licenseFilePattern = regexp.MustCompile(`(?i)^(licen[cs]e|copying|notice)`)

// collectLicenseNotices returns the license texts of all linked modules. Most licenses require that
// they are distributed with a binary.
func (r *release) collectLicenseNotices() ([]byte, error) {
	list, err := r.runGo(architectures[0], "list", "-deps", "-f", "{{with .Module}}{{.Path}} {{.Dir}}{{end}}",
		"./cmd/felix", "./cmd/felixd")
	if err != nil {
		return nil, err
	}
	text := []byte("Felix contains these modules, and Go's standard library, whose license is that of golang.org/x/sys.\n")
	for _, line := range slices.Compact(slices.Sorted(strings.SplitSeq(list, "\n"))) {
		module, dir, _ := strings.Cut(line, " ")
		entries, err := os.ReadDir(dir)
		if err != nil {
			return nil, err
		}
		for _, entry := range entries {
			if entry.IsDir() || !licenseFilePattern.MatchString(entry.Name()) {
				continue
			}
			license, err := os.ReadFile(filepath.Join(dir, entry.Name()))
			if err != nil {
				return nil, err
			}
			text = fmt.Appendf(text, "\n==== %s: %s\n\n%s", module, entry.Name(), license)
		}
	}
	return text, nil
}
