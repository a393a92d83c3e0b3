package datadir

import (
	"encoding/json"
	"fmt"
	"io"
	"os"
	"strconv"
	"strings"

	"felix/core/compat"
)

// FormatVersion identifies the layout of the files under meta/. It is stored in the header of the catalog journal and in
// the JSON files. Later changes depend on the cluster version instead; see package compat.
const FormatVersion = 12

// A versionMarker is the content of meta/version. The file repeats the catalog's required version, so that a build can
// reject the directory without locking it or decoding its catalog. Data of compat.First lacks it.
type versionMarker struct {
	Required compat.Version `json:"required_version"`
}

// CheckVersion returns an error if a build with the given versions must not use the data directory at path. It writes
// nothing. It ignores missing and corrupt files; LoadJournal then finds the version in the catalog.
func CheckVersion(path string, supported compat.Range) error {
	d := &Dir{path: path, supported: supported}
	if required := d.markedVersion(); required != 0 {
		if err := d.checkSupported(compat.Finalized(required.Raised())); err != nil {
			return err
		}
	}
	return d.checkFormat()
}

func (d *Dir) checkSupported(v compat.State) error {
	if err := d.supported.Check(v); err != nil {
		return fmt.Errorf("data directory %q was not opened: %w", d.path, err)
	}
	return nil
}

// markedVersion returns the version in meta/version, or 0 if that file cannot be read.
func (d *Dir) markedVersion() compat.Version {
	var marker versionMarker
	if d.files.readJSON(d.MetaPath(versionFile), &marker) != nil {
		return 0
	}
	return marker.Required
}

// RequireVersion durably excludes the builds that do not support v from the directory. It never lowers the version.
func (d *Dir) RequireVersion(v compat.Version) error {
	if v <= d.markedVersion() {
		return nil
	}
	return d.writeMarker(v)
}

// ResetVersion is like RequireVersion, but can lower the version. It is for an empty broker that joins a cluster.
func (d *Dir) ResetVersion(v compat.Version) error {
	if d.markedVersion() > v {
		return d.writeMarker(v)
	}
	return d.RequireVersion(v)
}

func (d *Dir) writeMarker(v compat.Version) error {
	path := d.MetaPath(versionFile)
	if err := d.files.writeJSON(path, versionMarker{Required: v}); err != nil {
		return fmt.Errorf("record cluster version %d in %s: %w; check the disk and its free space",
			v, path, UnwrapPathError(err))
	}
	return nil
}

// checkFormat returns an error if a file under meta/ has a format version other than
// FormatVersion. It ignores missing and corrupt files, which their own readers report.
func (d *Dir) checkFormat() error {
	mismatch := func(name string, version int) error {
		return fmt.Errorf("data directory %q has format %d (meta/%s), but this felix reads only format %d; "+
			"nothing was changed; run the felix version that wrote the directory, or start with an empty data directory",
			d.path, version, name, FormatVersion)
	}
	if version, ok := journalVersion(d.MetaPath(JournalFile)); ok && version != FormatVersion {
		return mismatch(JournalFile, version)
	}
	for _, name := range []string{ClusterIdentityFile, signingSecretsFile} {
		var header struct {
			Format int `json:"format"`
		}
		payload, err := readChecksummed(d.MetaPath(name))
		if err == nil && json.Unmarshal(payload, &header) == nil && header.Format != FormatVersion {
			return mismatch(name, header.Format)
		}
	}
	return nil
}

// journalVersion returns the format version in the header of the journal at path. ok is false if
// the file does not begin with a well-formed header.
func journalVersion(path string) (version int, ok bool) {
	file, err := os.Open(path)
	if err != nil {
		return 0, false
	}
	defer file.Close()
	start, _ := io.ReadAll(io.LimitReader(file, 64)) // openJournal reports read errors
	header, _, complete := strings.Cut(string(start), "\n")
	digits, found := strings.CutPrefix(header, journalMagic)
	version, err = strconv.Atoi(digits)
	return version, complete && found && err == nil
}
