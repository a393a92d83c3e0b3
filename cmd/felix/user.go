package main

import (
	"crypto/sha512"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/charmbracelet/x/term"
	"github.com/spf13/cobra"

	"felix/broker/api"
	"felix/broker/rbac"
	"felix/broker/rest"
)

// maxUserInputBytes limits the password or the credentials on standard input.
const maxUserInputBytes = 16 << 10

func (a *app) userCommand() *cobra.Command {
	set := a.userWriteCommand("set NAME", "Create a user or set its password, which is read from standard input",
		a.readPassword)
	set.Example = "  felix user set alice --role admin,operator\n  felix user set shop < shop.password"
	imported := a.userWriteCommand("import NAME", "Create a user from Kafka's salted credentials on standard input",
		readSaltedCredentials)
	imported.Long = "Create a user from salted credentials, without knowing its password.\n\n" +
		"Standard input has one credential on each line. That is either the text\n" +
		"salt=...,stored_key=...,server_key=...,iterations=... from ZooKeeper, or the user's\n" +
		"USER_SCRAM_CREDENTIAL_RECORD from kafka-dump-log.sh. The last credential of a mechanism counts."
	imported.Example = "  felix user import alice < alice.scram"
	return parentCommand("user", "Manage the users that log in with a password", set, imported,
		listCommand("List the users of the tenant", a.listUsers),
		simpleCommand("rm NAME", "Remove a user and its permissions; its clients lose access immediately", 1,
			a.removeUser))
}

// userWriteCommand returns a command that stores the password or the credentials that read adds to a request.
func (a *app) userWriteCommand(use, short string, read func(*cobra.Command, *api.UserRequest) error) *cobra.Command {
	var roles []string
	cmd := simpleCommand(use, short, 1, func(cmd *cobra.Command, args []string) error {
		var grants []grant
		for _, role := range roles {
			more, err := a.resolveGrants(cmd, rbac.UserSubjectPrefix+args[0], role, &permissionScopeFlags{})
			if err != nil {
				return err
			}
			grants = append(grants, more...)
		}
		if err := a.checkCallerNotLockedOut(cmd); err != nil {
			return err
		}
		request := api.UserRequest{Name: args[0]}
		if err := read(cmd, &request); err != nil {
			return usageError(cmd, err.Error())
		}
		user, err := a.callAdmin(cmd, rest.SetUser.At(a.tenant), request)
		if err == nil {
			err = a.applyGrants(cmd, addGrant, grants)
		}
		return a.printUnlessError(err, user, "%s of tenant %s has credentials for %s\n",
			user.Principal, a.tenant, strings.Join(user.Mechanisms, " and "))
	})
	cmd.Flags().StringSliceVar(&roles, "role", nil,
		"roles or actions to grant, as in felix access grant: "+standardRoleList)
	return cmd
}

// readPassword reads a password from standard input. A terminal does not show it.
func (a *app) readPassword(cmd *cobra.Command, request *api.UserRequest) (err error) {
	var input []byte
	if file, isFile := cmd.InOrStdin().(*os.File); isFile && term.IsTerminal(file.Fd()) {
		fmt.Fprint(a.stderr, "password: ")
		input, err = term.ReadPassword(file.Fd())
		fmt.Fprintln(a.stderr)
	} else {
		input, err = readUserInput(cmd)
	}
	request.Password = strings.TrimRight(string(input), "\r\n")
	if err == nil && request.Password == "" {
		return errors.New("the password on standard input is empty")
	}
	return err
}

// passwordToken returns the token for the password of --user.
func (a *app) passwordToken() (string, error) {
	password := a.lookupEnv([]string{"FELIX_PASSWORD"})
	if a.passwordFile != "" {
		content, err := os.ReadFile(a.passwordFile)
		if err != nil {
			return "", err
		}
		password = strings.TrimRight(string(content), "\r\n")
	}
	if password == "" {
		return "", &userError{
			exitUsage, "cannot log in", "the password of " + a.user + " is missing or empty",
			"add `--password-file FILE`, or set FELIX_PASSWORD",
		}
	}
	return rbac.FormatPassword(a.qualifiedUser(), password), nil
}

// usePasswordInContext prepares --user and --password-file for being saved.
func (a *app) usePasswordInContext() (err error) {
	a.keyFile = ""
	if a.passwordFile != "" {
		a.passwordFile, err = filepath.Abs(a.passwordFile)
	}
	return err
}

// qualifiedUser returns --user as TENANT/NAME.
func (a *app) qualifiedUser() string {
	if strings.Contains(a.user, "/") {
		return a.user
	}
	return a.tenant + "/" + a.user
}

func readUserInput(cmd *cobra.Command) ([]byte, error) {
	input, err := io.ReadAll(io.LimitReader(cmd.InOrStdin(), maxUserInputBytes+1))
	if len(input) > maxUserInputBytes {
		return nil, fmt.Errorf("standard input has more than %d bytes", maxUserInputBytes)
	}
	return input, err
}

// credentialFieldPattern matches a field in both of Kafka's formats: salt=VALUE and "storedKey":"VALUE".
var credentialFieldPattern = regexp.MustCompile(
	`\b(name|salt|stored_?[kK]ey|server_?[kK]ey|iterations)(?:=|":\s*"?)([^",\s}\]]+)`)

func readSaltedCredentials(cmd *cobra.Command, request *api.UserRequest) error {
	input, err := readUserInput(cmd)
	if err != nil {
		return err
	}
	byMechanism := make(map[string]api.SCRAMCredential)
	for line := range strings.Lines(strings.TrimSpace(string(input))) {
		credential, err := parseSaltedCredential(request.Name, line)
		if err != nil {
			return err
		}
		byMechanism[credential.Mechanism] = credential
	}
	request.Credentials = slices.Collect(maps.Values(byMechanism))
	if len(request.Credentials) == 0 {
		return errors.New("standard input has no credential")
	}
	return nil
}

// parseSaltedCredential parses one credential of a user. The size of its keys determines the mechanism.
func parseSaltedCredential(user, line string) (c api.SCRAMCredential, err error) {
	fields := make(map[string]string)
	for _, match := range credentialFieldPattern.FindAllStringSubmatch(line, -1) {
		name := strings.ToLower(strings.ReplaceAll(match[1], "_", ""))
		if fields[name] != "" {
			return c, fmt.Errorf("a line has the field %s twice; give one credential on each line", match[1])
		}
		fields[name] = match[2]
	}
	if owner := fields["name"]; owner != "" && owner != user {
		return c, fmt.Errorf("a credential belongs to user %q, not to %q", owner, user)
	}
	for name, value := range map[string]*[]byte{"salt": &c.Salt, "storedkey": &c.StoredKey, "serverkey": &c.ServerKey} {
		*value, err = base64.StdEncoding.DecodeString(fields[name])
		if err != nil || len(*value) == 0 {
			return c, errors.New("a credential lacks salt, stored_key or server_key in Base64")
		}
	}
	c.Iterations, err = strconv.Atoi(fields["iterations"])
	if err != nil {
		return c, fmt.Errorf("a credential has %q iterations; give a number", fields["iterations"])
	}
	c.Mechanism = rbac.SCRAMSHA256
	if len(c.StoredKey) == sha512.Size {
		c.Mechanism = rbac.SCRAMSHA512
	}
	return c, nil
}

func (a *app) removeUser(cmd *cobra.Command, args []string) error {
	_, err := a.callAdmin(cmd, rest.DeleteUser.At(a.tenant, args[0]), nil)
	return a.printUnlessError(err, map[string]string{"removed": args[0]},
		"removed user %s of tenant %s\n", args[0], a.tenant)
}

func (a *app) listUsers(cmd *cobra.Command, _ []string) error {
	users, err := a.listAdmin(cmd, rest.ListUsers.At(a.tenant))
	if err != nil {
		return err
	}
	return printSanitizedList(a, cmd, users, "No users in tenant "+a.tenant+". Create one: `felix user set alice`",
		"NAME PRINCIPAL MECHANISMS",
		func(u api.User) []string { return []string{u.Name, u.Principal, strings.Join(u.Mechanisms, ",")} })
}
