package settings

import (
	"path/filepath"
	"testing"
)

func TestEveryPathIsResolved(t *testing.T) {
	home := t.TempDir()
	t.Setenv("HOME", home)
	file := writeFile(t, "backup_key_file: ~/key\nadmin_socket: run/s\ntls_cert: /c\ntls_key: ../k\nzone: east\n")
	loaded, err := Load(Input{ConfigFile: file, Flags: map[string]string{"join": "token"}})
	if err != nil {
		t.Fatal(err)
	}
	c, dir := loaded.Config, filepath.Dir(file)
	for got, want := range map[string]string{
		c.BackupKeyFile: filepath.Join(home, "key"), c.AdminSocket: filepath.Join(dir, "run/s"), c.TLSCert: "/c",
		c.TLSKey: filepath.Join(dir, "../k"), c.Cluster.Zone: "east", c.Cluster.Join: "token",
	} {
		if got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
	loaded, err = Load(Input{ConfigFile: writeFile(t, "backup_key_file: off\n")})
	if err != nil || loaded.Config.BackupKeyFile != "off" {
		t.Errorf("off became %q, %v", loaded.Config.BackupKeyFile, err)
	}
}

func TestEmptyVariableDoesNotSelectTheDefaultDataDirectory(t *testing.T) {
	environ := []string{"FELIX_DURABLE_STORAGE_DIR="}
	if _, err := load(environ, nil); err == nil {
		t.Error("the empty variable was accepted")
	}
	if _, err := load(environ, map[string]string{"data": "/data"}); err != nil {
		t.Errorf("with a flag: %v", err)
	}
}
