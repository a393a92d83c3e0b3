package catalog

import (
	"bytes"
	"cmp"
	"crypto/aes"
	"crypto/cipher"
	"crypto/hkdf"
	"crypto/sha256"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"

	"felix/broker/rbac"
)

// This file keeps the means to log in out of backups. A weak password can be found from its SCRAM keys, so a backup's
// snapshot has only disabled credentials. If the operator has a backup key, the real credentials are encrypted under
// entry.Optional, which every build can ignore. The encryption also authenticates the rest of the snapshot.

// These texts enclose the encrypted passwords at the end of a snapshot. They are not parsed as JSON, because every byte
// before them is authenticated, and nothing may follow them.
const (
	passwordsPrefix = `,"optional":{"passwords":"`
	passwordsSuffix = `"}}`
)

// BackupKeyAdvice ends the errors that ask the operator to set backup_key_file.
const BackupKeyAdvice = "create a key with `(umask 077; openssl rand -hex 32 > backup.key)`, keep a copy outside the " +
	"cluster and its backups, and start every broker with `--backup-key-file backup.key`, or with " +
	"`--backup-key-file off` if backups need no passwords"

// rejectFirstPassword returns an error if change gives a password to a user who has none. It allows a replacement,
// which may be urgent.
func rejectFirstPassword(t *rbac.Tenant, change *rbac.Change) error {
	if change.User == nil || change.Remove || len(t.Users[change.User.Name].Mechanisms()) > 0 {
		return nil
	}
	return fmt.Errorf("%w: the continuous backup cannot keep the password of user %q without backup_key_file; %s",
		rbac.ErrConflict, change.User.Name, BackupKeyAdvice)
}

// HasPasswords reports whether any user of any tenant has a password.
func (a *Access) HasPasswords() bool {
	for _, t := range a.Tenants() {
		for _, user := range t.Users {
			if len(user.Mechanisms()) > 0 {
				return true
			}
		}
	}
	return false
}

// Passwords holds users with their credentials, by tenant and name.
type Passwords map[string]map[string]rbac.User

// encodeForBackup encodes a snapshot without its secrets, and does not modify it. The key may be nil.
func (e entry) encodeForBackup(key []byte) []byte {
	passwords := Passwords{}
	e.Entries = slices.Clone(e.Entries)
	for i := range e.Entries {
		part := &e.Entries[i]
		if part.LayoutStep != nil {
			part.LayoutStep = new(*part.LayoutStep)
			part.LayoutStep.TokenSecrets = nil
		}
		if access := part.AccessState; access != nil && len(access.Users) > 0 {
			passwords[part.Tenant] = access.Users
			part.AccessState = access.WithoutPasswords()
		}
	}
	snapshot := e.encode()
	if key == nil {
		return snapshot
	}
	body := bytes.TrimSuffix(snapshot, []byte("}"))
	encrypted := newBackupCipher(key).Seal(nil, nil, mustMarshalJSON(passwords), body)
	return append(body, passwordsPrefix+base64.StdEncoding.EncodeToString(encrypted)+passwordsSuffix...)
}

// HasEncryptedPasswords reports whether the snapshot of a backup was taken with a key.
func HasEncryptedPasswords(snapshot []byte) bool {
	return bytes.Contains(snapshot, []byte(passwordsPrefix))
}

// DecryptPasswords returns the passwords in the snapshot of a backup. It fails unless the snapshot was taken with the
// key and is unchanged.
func DecryptPasswords(snapshot, key []byte) (Passwords, error) {
	start := bytes.LastIndex(snapshot, []byte(passwordsPrefix))
	if start < 0 {
		return nil, errors.New("the backup was taken without backup_key_file, or its catalog was replaced")
	}
	encoded := strings.TrimSuffix(string(snapshot[start+len(passwordsPrefix):]), passwordsSuffix)
	encrypted, decodeErr := base64.StdEncoding.DecodeString(encoded)
	text, err := newBackupCipher(key).Open(nil, nil, encrypted, snapshot[:start])
	var passwords Passwords
	if cmp.Or(decodeErr, err, json.Unmarshal(text, &passwords)) != nil {
		return nil, errors.New("the backup was taken with another key, or its catalog was changed")
	}
	return passwords, nil
}

// newBackupCipher returns AES-256-GCM with random nonces. None of its calls can fail for a key of 32 bytes.
func newBackupCipher(key []byte) cipher.AEAD {
	derived, _ := hkdf.Key(sha256.New, key, nil, "felix backup passwords", 32)
	block, _ := aes.NewCipher(derived)
	aead, _ := cipher.NewGCMWithRandomNonce(block)
	return aead
}

// SetPasswords puts the result of DecryptPasswords into a state that was restored from the same snapshot.
func (st *State) SetPasswords(passwords Passwords) {
	for tenant, users := range passwords {
		st.tenantAccess(tenant).Users = users
	}
}

// EndLogins deletes RefreshTokenCache from a restored state, and reports whether it existed. The next login creates it
// with another ID.
func (st *State) EndLogins() bool {
	s := st.internalStreams[RefreshTokenCache]
	if s == nil {
		return false
	}
	delete(st.internalStreams, RefreshTokenCache)
	delete(st.streams, s.ID)
	s.MarkDeleted()
	st.deletedStreams[s.ID] = s.Stream
	return true
}

// CountUsers returns the number of users who have a password, and the number of the others.
func (st *State) CountUsers() (withPassword, withoutPassword int) {
	for _, t := range st.tenants.byName {
		for _, user := range t.accessOrEmpty().Users {
			if len(user.Mechanisms()) > 0 {
				withPassword++
			} else {
				withoutPassword++
			}
		}
	}
	return withPassword, withoutPassword
}
