package backup

// Options selects the contents of a full backup. The zero value has everything except the certificate authority.
type Options struct {
	// WithCA adds the certificate authority and its private key.
	WithCA bool
	// WithoutTiered leaves the records of tiered streams in the object store, if they have no local copy.
	WithoutTiered bool
	// WithoutPasswords accepts a backup without the passwords of users from a broker that has no backup key.
	WithoutPasswords bool
}
