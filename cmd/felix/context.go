package main

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"felix/affinity/platform"
	"felix/wal/record"
)

// A savedContext holds a broker's addresses and the user's credential for it. Flags and environment
// variables override its values.
type savedContext struct {
	ServerAddr string      `json:"server,omitempty"`
	AdminAddr  string      `json:"admin,omitempty"`
	CAFile     string      `json:"ca,omitempty"`
	Tenant     string      `json:"tenant,omitempty"`
	Namespace  string      `json:"namespace,omitempty"`
	KeyFile    string      `json:"key_file,omitempty"`
	Login      *savedLogin `json:"login,omitempty"`

	User         string `json:"user,omitempty"`
	PasswordFile string `json:"password_file,omitempty"`

	AllowInsecureHTTP bool `json:"insecure_http,omitempty"` // applies only to AdminAddr
}

// savedContexts is the content of felix/contexts.json in the user's configuration directory. The
// file has mode 0600, because it contains refresh tokens.
type savedContexts struct {
	CurrentName string                   `json:"current,omitempty"`
	ByName      map[string]*savedContext `json:"contexts"`
}

// localContextName is the reserved context name that selects the user's local broker instead of a
// saved context.
const localContextName = "local"

func (a *app) contextsFile() (string, error) {
	dir, err := os.UserConfigDir()
	if given := a.lookupEnv([]string{"XDG_CONFIG_HOME"}); given != "" {
		dir, err = given, nil
	}
	return filepath.Join(dir, "felix", "contexts.json"), err
}

func (a *app) readContexts() (*savedContexts, error) {
	saved := &savedContexts{ByName: map[string]*savedContext{}}
	file, err := a.contextsFile()
	if err != nil {
		return saved, nil // without a home directory there are no saved contexts
	}
	content, err := os.ReadFile(file)
	switch {
	case errors.Is(err, fs.ErrNotExist):
	case err != nil:
		return nil, err
	case json.Unmarshal(content, saved) != nil || saved.ByName == nil ||
		slices.Contains(slices.Collect(maps.Values(saved.ByName)), nil):
		return nil, &userError{
			exitFailure, "cannot read the saved contexts", file + " is corrupt",
			"run `rm " + shellQuote(file) + "` and add the contexts again",
		}
	}
	return saved, nil
}

// updateContexts reads the file of saved contexts, lets the change function modify them, and writes
// the file back. It holds a file lock throughout, so that two commands never use the same
// single-use refresh token.
func (a *app) updateContexts(change func(*savedContexts) error) error {
	file, err := a.contextsFile()
	if err == nil {
		err = os.MkdirAll(filepath.Dir(file), 0o700)
	}
	if err != nil {
		return err
	}
	lock, err := platform.LockDir(filepath.Dir(file))
	if err != nil {
		return err
	}
	defer lock.Close()
	saved, err := a.readContexts()
	if err == nil {
		err = change(saved)
	}
	if err != nil {
		return err
	}
	err = writeSecretFile(file, func() ([]byte, error) { return json.MarshalIndent(saved, "", "  ") })
	// If a crash restored a used refresh token, the login would be revoked.
	return cmp.Or(err, platform.SyncDir(filepath.Dir(file)))
}

// writeSecretFile atomically replaces file with a new file of mode 0600. The content function
// produces the secret. It is called only after the temporary file has been created, so that no
// secret is issued if the directory is not writable.
func writeSecretFile(file string, content func() ([]byte, error)) error {
	f, err := os.CreateTemp(filepath.Dir(file), filepath.Base(file)+".new")
	if err != nil {
		return &fs.PathError{Op: "write", Path: file, Err: rootCause(err)}
	}
	defer os.Remove(f.Name())
	defer f.Close()
	text, err := content()
	if err != nil {
		return err
	}
	_, err = f.Write(append(text, '\n'))
	if err := cmp.Or(err, f.Sync()); err != nil {
		return err
	}
	return os.Rename(f.Name(), file)
}

func (s *savedContexts) find(name string) (*savedContext, error) {
	if c := s.ByName[name]; c != nil {
		return c, nil
	}
	return nil, &userError{
		exitNotFound, "unknown context", fmt.Sprintf("no saved context is named %q", name), "`felix context ls`",
	}
}

// applySavedContext fills in the settings that flags and environment variables left unset. The
// current context is ignored if --server or --admin is set, so that its credential is never sent to
// a different broker.
func (a *app) applySavedContext() error {
	if a.contextName == localContextName || a.contextName == "" && (a.serverAddrList != "" || a.adminAddr != "") {
		a.contextName = ""
		return nil
	}
	saved, err := a.readContexts()
	if err != nil {
		return err
	}
	a.contextName = cmp.Or(a.contextName, saved.CurrentName)
	if a.contextName == "" {
		return nil
	}
	c, err := saved.find(a.contextName)
	if err != nil {
		return err
	}
	a.serverAddrList = cmp.Or(a.serverAddrList, c.ServerAddr)
	a.adminAddr = cmp.Or(a.adminAddr, c.AdminAddr)
	a.allowInsecureHTTP = a.allowInsecureHTTP || c.AllowInsecureHTTP && a.adminAddr == c.AdminAddr
	a.caFile = cmp.Or(a.caFile, c.CAFile)
	a.tenant = cmp.Or(a.tenant, c.Tenant)
	a.namespace = cmp.Or(a.namespace, c.Namespace)
	if a.token == "" && a.keyFile == "" && a.user == "" {
		a.user = c.User
		a.passwordFile = cmp.Or(a.passwordFile, c.PasswordFile)
		a.keyFile = c.KeyFile
		a.login.Store(c.Login)
	}
	return nil
}

func (a *app) contextCommand() *cobra.Command {
	add := simpleCommand("add NAME", "Save the given broker, tenant and credential as a context, and switch to it",
		1, a.addContext)
	add.Example = "  felix context add prod --server felix.example.org:5000 --admin felix.example.org:8080 --ca ca.pem"
	return parentCommand("context", "Manage saved broker addresses and credentials", add,
		simpleCommand("use NAME", "Switch to a context; \"local\" selects the broker on this machine", 1, a.useContext),
		listCommand("List the contexts", a.listContexts),
		simpleCommand("rm NAME", "Remove a context and its login", 1, a.removeContext))
}

func (a *app) addContext(cmd *cobra.Command, args []string) (err error) {
	switch err := record.CheckName("context", args[0]); {
	case err != nil:
		return usageError(cmd, err.Error())
	case args[0] == localContextName:
		return usageError(cmd, "the name \"local\" is reserved for the broker on this machine")
	case a.serverAddrList == "" && a.adminAddr == "":
		return usageError(cmd, "a context needs a broker address; set --server, --admin or both")
	case cmd.Flags().Changed("token"):
		return usageError(cmd, "a context cannot store --token; save the token in a file and use --key-file")
	}
	if err := a.checkAdminURL(a.adminAddr); err != nil {
		return err
	}
	c := &savedContext{
		ServerAddr: a.serverAddrList, AdminAddr: a.adminAddr, CAFile: a.caFile,
		Tenant: a.tenant, Namespace: a.namespace, KeyFile: a.keyFile, AllowInsecureHTTP: a.allowInsecureHTTP,
		User: a.user, PasswordFile: a.passwordFile,
	}
	for _, file := range []*string{&c.CAFile, &c.KeyFile, &c.PasswordFile, &c.AdminAddr} {
		if *file == "" || file == &c.AdminAddr && !strings.HasSuffix(c.AdminAddr, ".sock") {
			continue
		}
		*file, err = filepath.Abs(*file)
		if err != nil {
			return err
		}
	}
	err = a.updateContexts(func(s *savedContexts) error {
		s.ByName[args[0]] = c
		s.CurrentName = args[0]
		return nil
	})
	return a.printUnlessError(err, c, "context %s is saved and in use\n", args[0])
}

func (a *app) useContext(_ *cobra.Command, args []string) error {
	err := a.updateContexts(func(s *savedContexts) (err error) {
		s.CurrentName = ""
		if args[0] != localContextName {
			s.CurrentName = args[0]
			_, err = s.find(args[0])
		}
		return err
	})
	return a.printUnlessError(err, map[string]string{"current": args[0]}, "context %s is in use\n", args[0])
}

func (a *app) removeContext(_ *cobra.Command, args []string) error {
	err := a.updateContexts(func(s *savedContexts) error {
		_, err := s.find(args[0])
		delete(s.ByName, args[0])
		if s.CurrentName == args[0] {
			s.CurrentName = ""
		}
		return err
	})
	return a.printUnlessError(err, map[string]string{"removed": args[0]}, "removed context %s\n", args[0])
}

func (a *app) listContexts(cmd *cobra.Command, _ []string) error {
	saved, err := a.readContexts()
	if err != nil {
		return err
	}
	type row struct {
		Name       string `json:"name"`
		Current    bool   `json:"current"`
		Server     string `json:"server"`
		Tenant     string `json:"tenant"`
		Credential string `json:"credential"`
	}
	rows := []row{}
	for _, name := range slices.Sorted(maps.Keys(saved.ByName)) {
		c := saved.ByName[name]
		credential := cmp.Or(c.User, c.KeyFile)
		r := row{name, name == saved.CurrentName, cmp.Or(c.ServerAddr, c.AdminAddr), c.Tenant, credential}
		if c.Login != nil {
			r.Credential = "login at " + c.Login.Issuer
		}
		rows = append(rows, r)
	}
	return printSanitizedList(a, cmd, rows,
		"No contexts. Add one: `felix context add prod --server HOST:PORT --ca FILE`",
		"NAME SERVER TENANT CREDENTIAL", func(r row) []string {
			if r.Current {
				r.Name += " (in use)"
			}
			return []string{r.Name, r.Server, r.Tenant, r.Credential}
		})
}
