package datadir

import (
	"os"
	"strings"
	"testing"
	"time"
)

func TestKeyringRotatesAndRetiresSecrets(t *testing.T) {
	const tokenTTL = 15 * time.Minute
	now := time.Date(2026, 1, 2, 3, 4, 5, 0, time.UTC)
	dir := mustOpenDataDir(t, t.TempDir())
	defer dir.Close()
	s, err := dir.OpenKeyring(tokenTTL, time.Hour)
	check := func(step string, err error, secrets, retired int) {
		t.Helper()
		reopened, openErr := dir.OpenKeyring(tokenTTL, time.Hour)
		if err != nil || openErr != nil {
			t.Fatal(step, err, openErr)
		}
		for _, s := range []*Keyring{s, reopened} {
			empty := 0
			for _, secret := range s.Secrets() {
				if len(secret) == 0 {
					empty++
				}
			}
			if len(s.Secrets()) != secrets || empty != retired {
				t.Errorf("%s: %v, want %d with %d retired", step, s.Secrets(), secrets, retired)
			}
		}
	}
	check("empty", err, 0, 0)
	check("the first", s.EnsureSecret(), 1, 0)
	one := s.Secrets()[1]
	check("it is made once", s.EnsureSecret(), 1, 0)
	check("another", s.Rotate(now, false), 2, 0)
	if len(one) != 32 || string(s.Secrets()[1]) != string(one) || string(s.Secrets()[2]) == string(one) {
		t.Errorf("%v", s.Secrets())
	}
	check("before the end of its tokens", s.RetireExpired(now.Add(tokenTTL-time.Second)), 2, 0)
	check("after it", s.RetireExpired(now.Add(tokenTTL)), 2, 1)
	check("after the last session", s.RetireExpired(now.Add(tokenTTL+time.Hour)), 1, 0)
	check("leaked", s.Rotate(now, true), 1, 0)
	if s.Secrets()[3] == nil {
		t.Errorf("a number was used again: %v", s.Secrets())
	}
	if info, err := os.Stat(s.path); err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("%v, %v", info, err)
	}
	content, err := os.ReadFile(s.path)
	if err == nil {
		err = os.WriteFile(s.path, content[:len(content)-5], 0o600)
	}
	if err != nil {
		t.Fatal(err)
	}
	if _, err := dir.OpenKeyring(tokenTTL, time.Hour); err == nil || !strings.Contains(err.Error(), "is corrupt") {
		t.Errorf("cut: %v", err)
	}
}
