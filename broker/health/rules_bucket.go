package health

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"
)

const (
	// maxBucketOutage is how long requests to the object store may fail before that is a problem. Cloud stores fail
	// single requests routinely.
	maxBucketOutage Seconds = 15
	// A backup is stale at staleBackupAge and urgent at urgentBackupAge, but not before staleBackupIntervals have passed.
	staleBackupAge, urgentBackupAge = minute, 15 * minute
	staleBackupIntervals            = 4
)

// A Bucket describes a broker's use of the object store. It is zero if the cluster has none.
type Bucket struct {
	State    string `json:"state"` // as in api.Bucket
	Location string `json:"location,omitempty"`
	// NotOwned gives the cause and the remedy if the broker cannot write until an operator acts.
	NotOwned string `json:"not_owned,omitempty"`
	// IsPlanned is set if NotOwned is the normal result of a restore or of an unfinished upgrade.
	IsPlanned bool `json:"planned,omitempty"`

	FailingFor   Seconds `json:"failing_seconds,omitempty"` // the time for which requests have failed
	RequestError string  `json:"request_error,omitempty"`

	// BackupAge is the age of the newest restore point, or the time for which the broker has waited for the first.
	BackupAge      Seconds `json:"backup_age_seconds,omitempty"`
	BackupInterval Seconds `json:"backup_interval_seconds,omitempty"`
	BackupError    string  `json:"backup_error,omitempty"`

	// PendingBytes is the size of the records that await their upload, in the tiered shards that the broker leads.
	PendingBytes int64  `json:"pending_bytes,omitempty"`
	UploadError  string `json:"upload_error,omitempty"`

	// BackupCorruption describes a missing or corrupt object of the backup, and TierCorruption an object of a stream.
	BackupCorruption string `json:"backup_corruption,omitempty"`
	TierCorruption   string `json:"tier_corruption,omitempty"`
	// UnreadableObject is the key of the latest tiered object that a reader has found missing or corrupt.
	UnreadableObject string `json:"unreadable_object,omitempty"`

	Sweep      BucketSweep `json:"sweep,omitzero"` // set only by the broker that sweeps
	SweepError string      `json:"sweep_error,omitempty"`
}

// A BucketSweep describes the contents of the prefix after a sweep. api.BucketSweep explains the fields.
type BucketSweep struct {
	Time           time.Time `json:"time"`
	Objects        int64     `json:"objects"`
	Bytes          int64     `json:"bytes"`
	InheritedBytes int64     `json:"inherited_bytes,omitempty"`
	Points         int       `json:"points"`
	OldestPoint    time.Time `json:"oldest_point,omitzero"`
}

// bucketEvidence returns the non-empty results of describe, each with the name of its broker. The object store is
// shared, so its rules raise one problem for all brokers.
func (c *ruleEvaluation) bucketEvidence(describe func(*Bucket) string) (lines []string) {
	for i := range c.Brokers {
		if text := describe(&c.Brokers[i].Bucket); text != "" {
			lines = append(lines, c.Brokers[i].Name+": "+text)
		}
	}
	return lines
}

// addDiskDeadline adds the time until the first disk is full to the impact of a problem that stops uploads. It makes
// the problem urgent if less than an hour is left.
func (c *ruleEvaluation) addDiskDeadline(p *Problem) {
	var first *Broker
	for i := range c.Brokers {
		b := &c.Brokers[i]
		if b.Disk.Full {
			p.Severity = SeverityActNow
			p.Impact += " The disk of " + b.Name + " is full."
			return
		}
		if b.Disk.TimeUntilFull > 0 && (first == nil || b.Disk.TimeUntilFull < first.Disk.TimeUntilFull) {
			first = b
		}
	}
	if first == nil {
		p.Impact += " At the growth measured so far, no disk is full within a week."
		return
	}
	p.Impact += fmt.Sprintf(" The disk of %s is full in %v.", first.Name, first.Disk.TimeUntilFull)
	if first.Disk.TimeUntilFull < hour {
		p.Severity = SeverityActNow
	}
}

// adviseObjectStore sets the advice and command of a problem with a disk, if a fault of the object store keeps the
// records of the stream u there. It reports whether it has done so.
func (c *ruleEvaluation) adviseObjectStore(p *Problem, u StreamUsage) bool {
	evidence := c.bucketEvidence(func(b *Bucket) string { return cmp.Or(b.NotOwned, b.UploadError, b.RequestError) })
	isTiered := slices.ContainsFunc(c.Streams, func(s Stream) bool { return s.StreamName == u.StreamName && s.IsTiered })
	if evidence == nil || !isTiered {
		return false
	}
	p.Evidence = append(p.Evidence, evidence...)
	p.Advice = fmt.Sprintf("The records of %s stay on the disks until their objects in the store can be verified, "+
		"because they may be the last copy. Fix the error of the object store in the details, or enlarge the disk.", u)
	p.SuggestedCommand = "felix bucket status"
	return true
}

func checkBucketFailing(c *ruleEvaluation) {
	var longest Seconds
	evidence := c.bucketEvidence(func(b *Bucket) string {
		if b.FailingFor < maxBucketOutage {
			return ""
		}
		longest = max(longest, b.FailingFor)
		return b.RequestError
	})
	if evidence == nil {
		return
	}
	p := Problem{
		Description: fmt.Sprintf("requests to the object store have failed for %v on %s", longest, formatCount(len(evidence), "broker")),
		Evidence:    evidence,
		Impact: "Backups, uploads and reads of tiered records wait. Uploaded records also stay on the disks, because " +
			"their objects cannot be verified. Publishes are rejected when a disk is full.",
		Advice:           "Check the store, the network and the credentials. To test a broker's access, run on it:",
		SuggestedCommand: "felix bucket check",
	}
	c.addDiskDeadline(&p)
	c.raise(p)
}

func checkBucketNotOwned(c *ruleEvaluation) {
	p := Problem{
		Impact:           "New data is not backed up, and tiered streams stay on the disks.",
		Advice:           "Follow the instructions in the details. To see the state of all brokers, run:",
		SuggestedCommand: "felix bucket status",
	}
	p.Evidence = c.bucketEvidence(func(b *Bucket) string {
		if b.NotOwned != "" && !b.IsPlanned {
			p.Severity = SeverityActNow
		}
		return b.NotOwned
	})
	if p.Evidence == nil {
		return
	}
	p.Description = formatCount(len(p.Evidence), "broker") + " cannot write to the bucket"
	c.addDiskDeadline(&p)
	c.raise(p)
}

func checkBackupStale(c *ruleEvaluation) {
	// A broker that has just started may know no point, and then reports only how long it has waited.
	var oldest Bucket
	for i := range c.Brokers {
		if b := &c.Brokers[i].Bucket; b.BackupAge > oldest.BackupAge {
			oldest = *b
		}
	}
	if oldest.BackupAge < max(staleBackupAge, staleBackupIntervals*oldest.BackupInterval) {
		return
	}
	p := Problem{
		Description:      fmt.Sprintf("the continuous backup is %v behind", oldest.BackupAge),
		Evidence:         c.bucketEvidence(func(b *Bucket) string { return b.BackupError }),
		Impact:           "If all disks were lost now, the writes of that time would be lost.",
		Advice:           "Fix the error in the details, if there is one. To take a backup and wait for its result, run:",
		SuggestedCommand: "felix bucket backup",
	}
	if oldest.BackupAge >= urgentBackupAge {
		p.Severity = SeverityActNow
	}
	c.raise(p)
}

func checkObjectCorrupt(c *ruleEvaluation) {
	if evidence := c.bucketEvidence(func(b *Bucket) string { return b.BackupCorruption }); evidence != nil {
		c.raise(Problem{
			Subject:          "backup",
			Description:      "an object of the continuous backup is missing or corrupt",
			Evidence:         evidence,
			Impact:           "The restore points that need the object cannot be restored.",
			Advice:           "Find out what has changed the bucket. If more objects may be affected, upload all local data again:",
			SuggestedCommand: "felix bucket backup --base",
		})
	}
	if evidence := c.bucketEvidence(func(b *Bucket) string { return b.TierCorruption }); evidence != nil {
		c.raise(Problem{
			Subject:     "tiered records",
			Severity:    SeverityActNow,
			Description: "an object of a tiered stream is missing or corrupt",
			Evidence:    evidence,
			Impact: "Records that are still on the disks stay there, and are uploaded again. Reads of the other " +
				"records fail, and consumer groups stop there.",
			Advice:           "Recover the object from the store's version history. Trim only records that can no longer be read.",
			SuggestedCommand: "felix explain " + string(ObjectCorrupt),
		})
	}
}

func checkTieringStalled(c *ruleEvaluation) {
	var pendingBytes int64
	evidence := c.bucketEvidence(func(b *Bucket) string {
		pendingBytes += b.PendingBytes
		return b.UploadError
	})
	if evidence == nil {
		return
	}
	p := Problem{
		Description:      "uploads or checks of tiered streams fail, and " + formatBytes(pendingBytes) + " are waiting",
		Evidence:         evidence,
		Impact:           "Records stay on the disks until they are uploaded and verified, even on a full disk.",
		Advice:           "Fix the error in the details. Uploads resume by themselves. To follow them, run:",
		SuggestedCommand: "felix bucket status",
	}
	c.addDiskDeadline(&p)
	p.Severity = SeveritySoon // An urgent problem would skip RaiseAfter, and report every single failed upload.
	c.raise(p)
}

// endedTimelinesPrefix distinguishes the faults with the code DataKept that concern the bucket.
const endedTimelinesPrefix = "the bucket keeps "

// DescribeEndedTimelines returns the text of a fault with the code DataKept, or "" if there are no timelines.
func DescribeEndedTimelines(timelines []string) string {
	if len(timelines) == 0 {
		return ""
	}
	return fmt.Sprintf("%s%s that may hold data that the cluster has lost (the latest is %s)",
		endedTimelinesPrefix, formatCount(len(timelines), "earlier timeline"), timelines[len(timelines)-1])
}

// checkDataKept raises a problem for the directories of each broker, and one for the bucket, which all brokers share.
func checkDataKept(c *ruleEvaluation) {
	var inBucket string
	perBrokerRule(func(c *ruleEvaluation, b *Broker) {
		texts, _ := c.matchingFaults(b)
		i := slices.IndexFunc(texts, func(text string) bool { return strings.HasPrefix(text, endedTimelinesPrefix) })
		if i >= 0 && b.UnreachableFor == 0 {
			inBucket = texts[i]
		}
		if i >= 0 {
			texts = slices.Delete(texts, i, i+1)
		}
		if len(texts) == 0 {
			return
		}
		c.raise(Problem{
			Broker:      b.Name,
			Description: b.Name + ": " + texts[0],
			Evidence:    texts[1:],
			Impact:      "The records are not served, and they use disk space.",
			Advice: "Read the directory with `felix wal dump DIR`, publish the records that you need again, " +
				"and delete it.",
			SuggestedCommand: "felix wal dump --help",
		})
	})(c)
	if inBucket == "" {
		return
	}
	c.raise(Problem{
		Subject:     "bucket",
		Description: inBucket,
		Impact:      "The restore points and tiered objects of an earlier timeline never expire, so they cost storage.",
		Advice: "Restore the timeline's last point on another machine, and copy the records that you need. " +
			"The command then lets felix delete all earlier timelines.",
		SuggestedCommand: "felix bucket release",
	})
}

func checkSweepFailing(c *ruleEvaluation) {
	if evidence := c.bucketEvidence(func(b *Bucket) string { return b.SweepError }); evidence != nil {
		c.raise(Problem{
			Description:      "unused objects are not being deleted from the bucket",
			Evidence:         evidence,
			Impact:           "The bucket grows, and deleted data stays in it beyond the stated time.",
			Advice:           "Fix the error in the details. To test the permissions to list and delete, run:",
			SuggestedCommand: "felix bucket check",
		})
	}
}
