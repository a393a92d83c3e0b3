package broker

import (
	"errors"
	"fmt"

	"felix/broker/internal/catalog"
)

// This file makes the operator decide what backups do with passwords. A backup can keep them safely only under a key
// that outlives the brokers' disks, so felix cannot generate that key. Each operation that would bring passwords and
// backups together fails until Config.BackupKeyFile is set.

// backupKeyOff is the value of Config.BackupKeyFile that leaves passwords out of backups.
const backupKeyOff = "off"

// WithoutPasswords lets [Broker.Backup] succeed without Config.BackupKeyFile although users have passwords. The
// restored users keep their permissions, and need new passwords.
func WithoutPasswords() BackupOption {
	return func(o *backupOptions) { o.contents.WithoutPasswords = true }
}

// readBackupKey returns the key in the file of the setting backup_key_file, or nil if no file is given.
func readBackupKey(file string) ([]byte, error) {
	if file == "" || file == backupKeyOff {
		return nil, nil
	}
	return readSecretFile("backup_key_file", file)
}

// needsBackupKey reports whether the continuous backup would omit passwords although the operator has not chosen that.
func (c *Config) needsBackupKey() bool { return c.ObjectStore.isEnabled() && c.BackupKeyFile == "" }

// checkBackupKey rejects the start of a broker whose continuous backup would omit the existing passwords.
func (c *Config) checkBackupKey(state *catalog.State) error {
	if !c.needsBackupKey() {
		return nil
	}
	if users, _ := state.CountUsers(); users > 0 {
		return fmt.Errorf("object_store is set, but the continuous backup cannot keep the passwords of users (%d) "+
			"without backup_key_file; %s", users, catalog.BackupKeyAdvice)
	}
	return nil
}

// checkPasswordsAreKept rejects a full backup that would omit passwords although the operator has not chosen that.
func (b *Broker) checkPasswordsAreKept() error {
	if b.config.BackupKeyFile == "" && b.catalog.Access.HasPasswords() {
		return errors.New("users have passwords, which a backup cannot keep without the broker's backup_key_file; " +
			catalog.BackupKeyAdvice + "; to omit them only from this backup, add --without-passwords")
	}
	return nil
}

// describeMissingBackupKey returns the text of a fault, or "". It arises if another broker has accepted the passwords.
func (b *Broker) describeMissingBackupKey() string {
	if b.config.needsBackupKey() && b.catalog.Access.HasPasswords() {
		return "users have passwords, but backup_key_file is not set"
	}
	return ""
}
