package datadir

import (
	"errors"
	"io/fs"
	"os"
)

const claimLostFile = "claim-lost"

// IsClaimLost implements bucket.LossMarker. It also returns true after an error of the disk.
func (d *Dir) IsClaimLost() bool {
	_, err := os.Stat(d.MetaPath(claimLostFile))
	return !errors.Is(err, fs.ErrNotExist)
}

// SetClaimLost implements bucket.LossMarker. A crash may undo a removal, which only keeps local copies for longer.
func (d *Dir) SetClaimLost(isLost bool) error {
	if isLost {
		return WriteFileAtomic(d.MetaPath(claimLostFile), nil, 0o600)
	}
	return os.RemoveAll(d.MetaPath(claimLostFile))
}
