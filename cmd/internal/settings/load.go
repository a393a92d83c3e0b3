package settings

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"go.yaml.in/yaml/v3"

	"felix/broker"
)

// Input is where the values of settings come from.
type Input struct {
	Flags   map[string]string // by key
	Environ []string          // NAME=value, as os.Environ gives it
	File    string            // of flat YAML keys; empty means the one named by FELIX_BROKER_CONFIG, or none
	// InsecureOpen and Rejoin can be said on the command line only, so that nobody inherits them.
	InsecureOpen, Rejoin bool
}

// FileEnv names the configuration file where no flag does.
const FileEnv = "FELIX_BROKER_CONFIG"

// OriginDefault is the Origin of a Value that nothing sets.
const OriginDefault = "default"

// Value is a setting as it is in force, with where it came from.
type Value struct {
	Setting
	Text   string // as it was written; the default where nothing was
	Origin string // OriginDefault, "felix.yaml:3", "environment FELIX_AUTH", "flag --auth"
}

// Result is the outcome of Load.
type Result struct {
	Config   broker.Config
	Values   []Value  // one for each setting, in the order of the table
	Warnings []string // names in the environment that nothing reads
	File     string   // the configuration file, absolute; empty for none

	input       Input    // with the file as it was named
	notes       []string // for felix.Source
	fileIsBlank bool     // the file had not even a comment
}

// Explicit returns the values that something sets.
func (s *Result) Explicit() []Value {
	return slices.DeleteFunc(slices.Clone(s.Values), func(v Value) bool { return v.Origin == OriginDefault })
}

// Source returns what lets a broker show this configuration, and load it again with the same flags and environment.
func (s *Result) Source() broker.ConfigSource {
	source := broker.ConfigSource{Notes: s.notes, Read: s.input.reload}
	for _, v := range s.Values {
		text := cmp.Or(v.Text, "none")
		if on, err := parseBool(text); v.IsBool && err == nil { // another spelling is no change
			text = strconv.FormatBool(on)
		} else if v.format != nil && v.Origin != OriginDefault {
			text = v.format(&s.Config)
		}
		source.Settings = append(source.Settings,
			broker.Setting{Key: v.Key, Value: text, Origin: v.Origin, Default: v.Default, Help: v.Help})
	}
	return source
}

// reload is felix.Source.Read. It takes a file that has become blank for broken: a full disk leaves one, and so does
// every program for a moment that writes in place. All quotas would go with it.
func (in Input) reload(current []broker.Setting) (broker.Config, error) {
	next, err := Load(in)
	i := slices.IndexFunc(current, func(s broker.Setting) bool { return strings.HasPrefix(s.Origin, in.File+":") })
	if next.fileIsBlank && i >= 0 {
		err = fmt.Errorf("%s is empty, and had %s before; write it again, or leave a comment in it to take the defaults",
			in.File, current[i].Key)
	}
	next.Config.Source = next.Source()
	return next.Config, err
}

// clientEnvNames are names that the command line tools and the clients read. They often stand in the same environment
// and are no mistake there.
var clientEnvNames = []string{
	"FELIX_ADMIN", "FELIX_AUTH_TENANT", "FELIX_AUTH_TOKEN", "FELIX_AUTH_TOKEN_FILE", "FELIX_BROKERS", "FELIX_CA_FILE",
	"FELIX_CLIENT_CERT_FILE", "FELIX_CLIENT_KEY_FILE", "FELIX_CLI_CONFIG", "FELIX_CONTEXT", "FELIX_INITIAL_MTU",
	"FELIX_KEEPALIVE_MS", "FELIX_MAX_IDLE_TIMEOUT_MS", "FELIX_MTU_UPPER_BOUND", "FELIX_NAMESPACE", "FELIX_OUTPUT",
	"FELIX_SERVER", "FELIX_SERVER_NAME", "FELIX_TRANSPORT", "FELIX_UDP_RECV_BUFFER", "FELIX_UDP_SEND_BUFFER",
}

// ackOnCommitEnv turns acks after the write off and on for other brokers of this protocol. Here they always are.
const ackOnCommitEnv = "FELIX_ACK_ON_COMMIT"

// secret is PEM, also in base64, an API key or an invitation. random is what `openssl rand` prints.
var (
	secretPattern    = regexp.MustCompile(`-----BEGIN|^LS0tLS1CRUdJT|^fx[kj]_\S{32}`)
	randomKeyPattern = regexp.MustCompile(`^([[:alnum:]]{32,}|[[:alnum:]+/]{32,}=+)\s*$`)
)

// Load puts a configuration together and checks it. The error names every problem: keys that do not exist, values out of
// bounds, and what Config.Validate finds. Settled is filled in as far as possible in either case.
func Load(in Input) (*Result, error) {
	var errs []error
	environ := felixVariables(in.Environ)
	in.File = cmp.Or(in.File, environ[FileEnv])
	delete(environ, FileEnv)
	result := &Result{input: in}
	result.Config.InsecureOpen, result.Config.Cluster.Rejoin = in.InsecureOpen, in.Rejoin
	fromFile, err := result.readFile(in.File)
	errs = append(errs, err)

	for _, s := range allSettings {
		value := Value{Setting: s, Text: s.Default, Origin: OriginDefault}
		if given, ok := fromFile[s.Key]; ok {
			value.Text, value.Origin = given.text, given.origin
		}
		name, fromEnv := "", ""
		for _, candidate := range s.Env {
			if fromEnv == "" && environ[candidate] != "" {
				name, fromEnv = candidate, environ[candidate]
				delete(environ, candidate)
			}
		}
		if fromEnv != "" {
			value.Text, value.Origin = fromEnv, "environment "+name
		}
		if given, ok := in.Flags[s.Key]; ok {
			value.Text, value.Origin = given, "flag --"+s.FlagName()
		}
		if given, ok := fromFile[s.Key]; ok && given.text != value.Text {
			result.notes = append(result.notes,
				fmt.Sprintf("%s in %s has no effect: %s wins over the file", s.Key, given.origin, value.Origin))
		}
		if secretPattern.MatchString(value.Text) || strings.HasSuffix(s.Key, "_file") && randomKeyPattern.MatchString(value.Text) {
			// Every other complaint quotes the value, and goes to logs, other brokers and bundles.
			errs = append(errs, fmt.Errorf("%s (%s) holds a key or a certificate itself; "+
				"put that into a file, and give its path", s.Key, value.Origin))
			value.Text = "(not shown)"
		}
		result.Values = append(result.Values, value)
		if value.Origin == OriginDefault && !s.applyDefault {
			continue
		}
		if err := s.set(&result.Config, value.Text); err != nil {
			errs = append(errs, fmt.Errorf("%s is %q (%s); %w", s.Key, value.Text, value.Origin, err))
		}
	}
	result.Warnings = unusedEnvWarnings(environ)
	errs = append(errs, result.Config.Validate())
	return result, errors.Join(errs...)
}

// felixVariables picks the variables that are meant for felix. A blank one counts as not set.
func felixVariables(environ []string) map[string]string {
	picked := map[string]string{}
	for _, entry := range environ {
		name, value, _ := strings.Cut(entry, "=")
		if strings.HasPrefix(name, "FELIX_") && strings.TrimSpace(value) != "" {
			picked[name] = strings.TrimSpace(value)
		}
	}
	return picked
}

// unusedEnvWarnings warns of the variables that are left over when every setting has taken its own.
func unusedEnvWarnings(environ map[string]string) []string {
	var known []string
	for _, s := range allSettings {
		known = append(known, s.Env...)
	}
	var warnings []string
	for name := range environ {
		switch {
		case slices.Contains(clientEnvNames, name):
		case slices.Contains(known, name):
			warnings = append(warnings, fmt.Sprintf("environment %s is not used: another name of the same setting is set too", name))
		case name == ackOnCommitEnv:
			if on, err := parseBool(environ[name]); err != nil || !on {
				warnings = append(warnings, fmt.Sprintf("environment %s=%s is not offered: an ack is always given after the write, as the stream's fsync_mode promises; choose periodic or none there for weaker acks", name, environ[name]))
			}
		default:
			warnings = append(warnings, fmt.Sprintf("environment %s is read by nothing%s", name, didYouMean(name, append(known, FileEnv))))
		}
	}
	slices.Sort(warnings)
	return warnings
}

// fileValue is one value of a configuration file and its place.
type fileValue struct{ text, origin string }

// readFile reads flat YAML: keys of the table with a scalar or a list of scalars each. The values that could
// be read are returned beside the problems of the others.
func (s *Result) readFile(file string) (map[string]fileValue, error) {
	if file == "" {
		s.notes = append(s.notes, "this broker has no configuration file; restart it with --config FILE to give it one")
		return nil, nil
	}
	s.File, _ = filepath.Abs(file) // without a working directory the file cannot be read either
	content, err := os.ReadFile(file)
	if err != nil {
		if pathErr, ok := errors.AsType[*fs.PathError](err); ok {
			err = pathErr.Err // the path is in the sentence
		}
		return nil, fmt.Errorf("the configuration file %q cannot be read: %w; give the path of a file that this user can read", file, err)
	}
	s.fileIsBlank = len(bytes.TrimSpace(content)) == 0
	return parseSettingsFile(file, content)
}

// parseSettingsFile parses the content of file.
func parseSettingsFile(file string, content []byte) (map[string]fileValue, error) {
	var document yaml.Node
	documents := yaml.NewDecoder(bytes.NewReader(content))
	if err := documents.Decode(&document); err != nil && err != io.EOF {
		return nil, fmt.Errorf("%s is not valid YAML (%s); write one key: value on each line", file, strings.TrimPrefix(err.Error(), "yaml: "))
	}
	if documents.Decode(new(yaml.Node)) != io.EOF {
		return nil, fmt.Errorf("%s goes on after a line of --- or ..., which ends the settings; remove that line", file)
	}
	if len(document.Content) == 0 {
		return nil, nil // empty, or comments only
	}
	root := document.Content[0]
	if root.Kind != yaml.MappingNode {
		return nil, fmt.Errorf("%s:%d:%d: this is not a list of settings; write one key: value on each line", file, root.Line, root.Column)
	}
	var keys []string
	for _, s := range allSettings {
		keys = append(keys, s.Key)
	}
	values := map[string]fileValue{}
	var errs []error
	for i := 0; i+1 < len(root.Content); i += 2 {
		key, node := root.Content[i], root.Content[i+1]
		reject := func(n *yaml.Node, format string, args ...any) {
			errs = append(errs, fmt.Errorf("%s:%d:%d: "+format, append([]any{file, n.Line, n.Column}, args...)...))
		}
		if !slices.Contains(keys, key.Value) {
			reject(key, "there is no setting %q%s", key.Value, didYouMean(key.Value, keys))
			continue
		}
		if _, duplicate := values[key.Value]; duplicate {
			reject(key, "%s is set twice; remove one", key.Value)
			continue
		}
		text, ok := scalarText(node)
		if !ok {
			reject(node, "%s has no plain value; write %s: value", key.Value, key.Value)
			continue
		}
		values[key.Value] = fileValue{text, file + ":" + strconv.Itoa(node.Line)}
	}
	return values, errors.Join(errs...)
}

// scalarText returns the text of a scalar, or of a list of them with commas in between.
func scalarText(node *yaml.Node) (text string, ok bool) {
	switch {
	case node.Kind == yaml.ScalarNode && node.Tag != "!!null":
		return node.Value, true
	case node.Kind == yaml.SequenceNode && len(node.Content) > 0:
		var words []string
		for _, item := range node.Content {
			if item.Kind != yaml.ScalarNode || item.Tag == "!!null" {
				return "", false
			}
			words = append(words, item.Value)
		}
		return strings.Join(words, ","), true
	}
	return "", false
}

// NearestFlag returns the flag of the setting nearest to a misspelt one, "" when none is near.
func NearestFlag(flag string) string {
	var flags []string
	for _, s := range allSettings {
		flags = append(flags, s.FlagName())
	}
	return Nearest(flag, flags)
}

// didYouMean is the end of a sentence that names the candidate nearest to word, or nothing when none is near.
func didYouMean(word string, candidates []string) string {
	if best := Nearest(word, candidates); best != "" {
		return "; did you mean " + best + "?"
	}
	return ""
}

// Nearest returns the candidate nearest to word, "" when more than a third of it would have to change.
func Nearest(word string, candidates []string) string {
	best, distance := "", len(word)/3+1
	for _, candidate := range candidates {
		if d := editDistance(word, candidate); d < distance {
			best, distance = candidate, d
		}
	}
	return best
}

// editDistance is the number of bytes to insert, delete or replace to make b from a.
func editDistance(a, b string) int {
	row := make([]int, len(b)+1)
	for j := range row {
		row[j] = j
	}
	for i := range len(a) {
		diagonal := row[0]
		row[0] = i + 1
		for j := range len(b) {
			replace := diagonal
			if a[i] != b[j] {
				replace++
			}
			diagonal = row[j+1]
			row[j+1] = min(replace, row[j]+1, row[j+1]+1)
		}
	}
	return row[len(b)]
}
