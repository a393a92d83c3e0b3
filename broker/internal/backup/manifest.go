package backup

import (
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard/history"
	"felix/wal"
)

// The files of a full backup, apart from those of the lanes.
const (
	ManifestFile = "manifest.json"
	CatalogFile  = "catalog"
	CAFile       = "ca-key"
)

// FormatVersion identifies the layout of the manifests and of the frames. Later changes depend on the cluster
// version instead; see package compat.
const FormatVersion = 9

// A Manifest lists the contents of a backup. It is part of the stable API as broker.BackupManifest.
type Manifest struct {
	Format    int       `json:"format"`
	CreatedAt time.Time `json:"created_at"`
	Files     []File    `json:"files"`
	// ClusterVersion is the cluster version that was active at the end of the backup. A build that
	// supports only earlier versions cannot restore the backup.
	ClusterVersion int `json:"cluster_version,omitempty"`
	// HasCA is set if the backup contains the private key of the certificate authority.
	HasCA bool `json:"has_ca,omitempty"`
}

// A File describes one file of a backup. It is part of the stable API as broker.BackupFile.
type File struct {
	Name   string `json:"name"`
	Bytes  int64  `json:"bytes"`
	SHA256 string `json:"sha256"`
	// CommitIndex is the index of the last log entry in a lane's file.
	CommitIndex uint64 `json:"commit,omitempty"`
	// Records is the number of records in a lane's file, including changelog records.
	Records uint64 `json:"records,omitempty"`
	// TieredRecords is the number of the lane's records that the file lacks, because only the object store has them.
	TieredRecords uint64 `json:"tiered_records,omitempty"`
}

// SetCounts sets the commit index and the numbers of records in f from a lane's snapshot. The numbers include the
// offsets of Gaps.
func SetCounts(f *File, snapshot *wal.Snapshot) {
	f.CommitIndex = snapshot.LastEntry().Index
	f.Records, f.TieredRecords = 0, 0
	for _, log := range snapshot.Shards {
		f.Records += uint64(log.End - log.Start)
		if _, isTiered := model.FindSlot(log, model.SlotTierDirectory); isTiered {
			f.TieredRecords += uint64(log.Start - min(history.BoundsOf(log).Start, log.Start))
		}
	}
}
