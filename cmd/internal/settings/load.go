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

// Input holds the sources from which Load reads settings.
type Input struct {
	Flags      map[string]string // values of the flags that were set, by setting key
	Environ    []string          // NAME=value entries, as returned by os.Environ
	ConfigFile string            // path of the YAML file; if empty, ConfigFileEnvVar names the file, if any
	// InsecureOpen and Rejoin set the broker.Config fields of the same names. They are available
	// only as flags, so that a broker cannot inherit them by accident from a file or the
	// environment.
	InsecureOpen, Rejoin bool
}

// ConfigFileEnvVar is the environment variable that names the configuration file if --config is not
// set.
const ConfigFileEnvVar = "FELIX_BROKER_CONFIG"

// OriginDefault is the Origin of a Value that no flag, environment variable or file sets.
const OriginDefault = "default"

// A ResolvedSetting is a setting together with its effective value and the origin of that value.
type ResolvedSetting struct {
	Setting
	Text string // the value as the user wrote it, or the default
	// Origin states where the value came from, such as "default", "felix.yaml:3", "environment
	// FELIX_AUTH" or "flag --auth".
	Origin string

	isFromFile bool
}

// A LoadResult is the configuration that Load produced, with the origin of each value.
type LoadResult struct {
	Config     broker.Config
	Values     []ResolvedSetting // in the order of All
	Warnings   []string          // about FELIX_ environment variables that have no effect
	ConfigFile string            // absolute path of the configuration file, or "" if there is none

	input             Input    // for reloading; its ConfigFile includes a path from ConfigFileEnvVar
	configSourceNotes []string // becomes broker.ConfigSource.Notes
	fileIsBlank       bool     // the file contains only whitespace
}

// ExplicitValues returns the values that a flag, an environment variable or the file sets.
func (s *LoadResult) ExplicitValues() []ResolvedSetting {
	return slices.DeleteFunc(slices.Clone(s.Values), func(v ResolvedSetting) bool { return v.Origin == OriginDefault })
}

// ConfigSource returns the broker.ConfigSource for this configuration. A broker uses it to list its
// settings and to reload them with the same flags and environment.
func (s *LoadResult) ConfigSource() broker.ConfigSource {
	source := broker.ConfigSource{Notes: s.configSourceNotes, Read: s.input.reload}
	for _, v := range s.Values {
		text := cmp.Or(v.Text, "none")
		// normalize, so that a new spelling is not a change
		if on, err := parseBool(text); v.IsBool && err == nil {
			text = strconv.FormatBool(on)
		} else if v.formatValue != nil && v.Origin != OriginDefault {
			text = v.formatValue(&s.Config)
		}
		source.Settings = append(source.Settings,
			broker.Setting{Key: v.Key, Value: text, Origin: v.Origin, Default: v.Default, Help: v.Help})
	}
	return source
}

// reload implements broker.ConfigSource.Read. It rejects a blank file if any current setting came
// from that file. A full disk or an editor that rewrites the file in place can leave it blank, and
// accepting it would reset all its settings, including quotas.
func (in Input) reload(current []broker.Setting) (broker.Config, error) {
	next, err := Load(in)
	i := slices.IndexFunc(current, func(s broker.Setting) bool { return strings.HasPrefix(s.Origin, in.ConfigFile+":") })
	if next.fileIsBlank && i >= 0 {
		err = fmt.Errorf("%s is empty, but previously set %s; restore it, or add a comment line to use the defaults",
			in.ConfigFile, current[i].Key)
	}
	next.Config.Source = next.ConfigSource()
	return next.Config, err
}

// clientEnvNames lists the environment variables that the CLI and the clients read. They often
// share an environment with the broker, so they cause no warning.
var clientEnvNames = []string{
	"FELIX_ADMIN", "FELIX_AUTH_TENANT", "FELIX_AUTH_TOKEN", "FELIX_AUTH_TOKEN_FILE", "FELIX_BROKERS", "FELIX_CA_FILE",
	"FELIX_CLIENT_CERT_FILE", "FELIX_CLIENT_KEY_FILE", "FELIX_CLI_CONFIG", "FELIX_CLI_CONTEXT", "FELIX_INITIAL_MTU",
	"FELIX_KEEPALIVE_MS", "FELIX_MAX_IDLE_TIMEOUT_MS", "FELIX_MTU_UPPER_BOUND", "FELIX_NAMESPACE", "FELIX_OUTPUT",
	"FELIX_SERVER", "FELIX_SERVER_NAME", "FELIX_TRANSPORT", "FELIX_UDP_RECV_BUFFER", "FELIX_UDP_SEND_BUFFER",
}

// ackOnCommitEnvVar is the variable with which other FLX1 brokers choose whether to acknowledge a
// publish only after writing it. felix always does, so an attempt to disable this causes a warning.
const ackOnCommitEnvVar = "FELIX_ACK_ON_COMMIT"

// These patterns detect a secret that was supplied in place of a file path.
var (
	// secretPattern matches PEM data (plain or base64-encoded), API keys and invitation tokens.
	secretPattern = regexp.MustCompile(`-----BEGIN|^LS0tLS1CRUdJT|^fx[kj]_\S{32}`)
	// randomKeyPattern matches the hexadecimal or base64 output of `openssl rand`.
	randomKeyPattern = regexp.MustCompile(`^([[:alnum:]]{32,}|[[:alnum:]+/]{32,}=+)\s*$`)
)

// Load builds a configuration from in and validates it. The error joins all failures: unknown keys,
// invalid values and the errors of Config.Validate. The Result is never nil, and is filled in as
// far as possible even if there is an error.
func Load(in Input) (*LoadResult, error) {
	var errs []error
	environ := felixEnvVars(in.Environ)
	in.ConfigFile = cmp.Or(in.ConfigFile, environ[ConfigFileEnvVar])
	delete(environ, ConfigFileEnvVar)
	result := &LoadResult{input: in}
	result.Config.InsecureOpen = in.InsecureOpen
	result.Config.Cluster.Rejoin = in.Rejoin
	fromFile, err := result.readFile(in.ConfigFile)
	errs = append(errs, err)

	for _, s := range allSettings {
		value := ResolvedSetting{Setting: s, Text: s.Default, Origin: OriginDefault}
		if given, ok := fromFile[s.Key]; ok {
			value.Text, value.Origin, value.isFromFile = given.text, given.origin, true
		}
		name, fromEnv := "", ""
		for _, candidate := range s.EnvVars {
			if fromEnv == "" && environ[candidate] != "" {
				name, fromEnv = candidate, environ[candidate]
				delete(environ, candidate)
			}
		}
		if fromEnv != "" {
			value.Text, value.Origin, value.isFromFile = fromEnv, "environment "+name, false
		}
		// An empty variable usually stands for a missing value, and the default directory would hold another broker.
		if s.Key == "data" && value.Origin == OriginDefault && slices.Contains(in.Environ, s.EnvVars[0]+"=") {
			value.Text, value.Origin, value.isFromFile = "", "environment "+s.EnvVars[0], false
		}
		if given, ok := in.Flags[s.Key]; ok {
			value.Text, value.Origin, value.isFromFile = given, "flag --"+s.FlagName(), false
		}
		if given, ok := fromFile[s.Key]; ok && given.text != value.Text {
			result.configSourceNotes = append(result.configSourceNotes,
				fmt.Sprintf("%s in %s has no effect: %s overrides it", s.Key, given.origin, value.Origin))
		}
		isFileSetting := strings.HasSuffix(s.Key, "_file")
		if secretPattern.MatchString(value.Text) || isFileSetting && randomKeyPattern.MatchString(value.Text) {
			// Redact the value, because other errors quote it and reach logs, peers and support
			// bundles.
			errs = append(errs, fmt.Errorf("%s (%s) contains a key or certificate instead of a path; "+
				"store it in a file and give its path", s.Key, value.Origin))
			value.Text = "(not shown)"
		}
		shown := value
		if s.Key == "object_store" && value.Origin != OriginDefault && !isValidObjectStore(value.Text) {
			shown.Text = "(not shown)" // an invalid URL may contain credentials
		}
		result.Values = append(result.Values, shown)
		if value.Origin == OriginDefault && !s.setsDefaultExplicitly {
			continue
		}
		if err := result.assign(value); err != nil {
			errs = append(errs, fmt.Errorf("%s is %q (%s); %w", s.Key, value.Text, value.Origin, err))
		}
	}
	result.Warnings = unusedEnvWarnings(environ)
	errs = append(errs, result.Config.Validate())
	return result, errors.Join(errs...)
}

// assign stores a value in s.Config.
func (s *LoadResult) assign(v ResolvedSetting) error {
	if !v.isPath() {
		return v.parseAndSet(&s.Config, v.Text)
	}
	baseDir := ""
	if v.isFromFile {
		baseDir = filepath.Dir(s.ConfigFile)
	}
	path, err := resolvePath(v.Text, baseDir)
	if err == nil && v.Key == "data" {
		err = checkDataDir(path, v.Text)
	}
	return cmp.Or(err, v.parseAndSet(&s.Config, cmp.Or(path, v.Text)))
}

func isValidObjectStore(url string) bool {
	return broker.Config{ObjectStore: broker.ObjectStoreConfig{URL: url}}.Validate() == nil
}

// felixEnvVars returns the environment variables whose names start with FELIX_. A blank variable
// is treated as unset.
func felixEnvVars(environ []string) map[string]string {
	picked := map[string]string{}
	for _, entry := range environ {
		name, value, _ := strings.Cut(entry, "=")
		if strings.HasPrefix(name, "FELIX_") && strings.TrimSpace(value) != "" {
			picked[name] = strings.TrimSpace(value)
		}
	}
	return picked
}

// unusedEnvWarnings returns sorted warnings about environ, which holds the FELIX_ variables that no
// setting has used.
func unusedEnvWarnings(environ map[string]string) []string {
	var known []string
	for _, s := range allSettings {
		known = append(known, s.EnvVars...)
	}
	var warnings []string
	for name := range environ {
		switch {
		case slices.Contains(clientEnvNames, name):
		case slices.Contains(known, name):
			warnings = append(warnings, fmt.Sprintf(
				"environment variable %s is ignored: another variable for the same setting takes precedence", name))
		case name == ackOnCommitEnvVar:
			if on, err := parseBool(environ[name]); err != nil || !on {
				warnings = append(warnings, fmt.Sprintf("environment variable %s=%s is not supported: "+
					"publishes are always acknowledged after the write; "+
					"for weaker durability, set fsync_mode to periodic or none", name, environ[name]))
			}
		default:
			warnings = append(warnings,
				"unknown environment variable "+name+didYouMean(name, append(known, ConfigFileEnvVar)))
		}
	}
	slices.Sort(warnings)
	return warnings
}

// listKeys lists the settings that take several values.
var listKeys = []string{
	"accept_lost_lane", "auto_create", "cluster_peers", "core_cpus", "kafka_groups", "kafka_sasl_mechanisms",
	"kafka_tls", "listener_ports", "oidc_algorithms", "profiling", "proxy_protocol_from", "tenant_quota", "tier_upload",
}

// A fileValue is a value from the configuration file. Its origin has the form "file:line".
type fileValue struct{ text, origin string }

// readFile reads and parses the configuration file, if there is one, and records its path in s. It
// returns the valid entries even if other entries cause an error.
func (s *LoadResult) readFile(file string) (map[string]fileValue, error) {
	if file == "" {
		s.configSourceNotes = append(s.configSourceNotes,
			"this broker has no configuration file; restart it with --config FILE to use one")
		return nil, nil
	}
	s.ConfigFile, _ = filepath.Abs(file) // if the working directory is missing, ReadFile fails too
	content, err := os.ReadFile(file)
	if err != nil {
		if pathErr, ok := errors.AsType[*fs.PathError](err); ok {
			err = pathErr.Err // the message already names the path
		}
		return nil, fmt.Errorf("read configuration file %q: %w; give the path of a file that this user can read",
			file, err)
	}
	s.fileIsBlank = len(bytes.TrimSpace(content)) == 0
	return parseSettingsFile(file, content)
}

// parseSettingsFile parses a YAML mapping from setting keys to scalars, lists or mappings. It
// returns the valid entries even if other entries cause an error. file is used only in origins and
// errors.
func parseSettingsFile(file string, content []byte) (map[string]fileValue, error) {
	var document yaml.Node
	documents := yaml.NewDecoder(bytes.NewReader(content))
	if err := documents.Decode(&document); err != nil && err != io.EOF {
		return nil, fmt.Errorf("%s is not valid YAML (%s); write one \"key: value\" per line",
			file, strings.TrimPrefix(err.Error(), "yaml: "))
	}
	if documents.Decode(new(yaml.Node)) != io.EOF {
		return nil, fmt.Errorf("%s has content after a YAML document separator (--- or ...); remove that line", file)
	}
	if len(document.Content) == 0 {
		return nil, nil // empty, or comments only
	}
	root := document.Content[0]
	if root.Kind != yaml.MappingNode {
		return nil, fmt.Errorf("%s:%d:%d: expected a mapping of settings; write one \"key: value\" per line",
			file, root.Line, root.Column)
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
		index := slices.Index(keys, key.Value)
		if index < 0 {
			reject(key, "unknown setting %q%s", key.Value, didYouMean(key.Value, keys))
			continue
		}
		if _, duplicate := values[key.Value]; duplicate {
			reject(key, "%s is set twice; remove one", key.Value)
			continue
		}
		text, ok := yamlScalarText(node)
		if allSettings[index].isMapping && node.Kind == yaml.MappingNode {
			if len(node.Content) == 0 {
				continue // every entry keeps its default
			}
			text, ok = yamlMappingText(node)
			if !ok {
				reject(node, "%s must map names to single values; write \"name: value\" on each line", key.Value)
				continue
			}
		}
		if !ok {
			reject(node, "%s must be a scalar or a list of scalars; write \"%s: value\"", key.Value, key.Value)
			continue
		}
		if len(node.Content) > 1 && !slices.Contains(listKeys, key.Value) {
			reject(node, "%s takes one value, not a list; write \"%s: value\"", key.Value, key.Value)
			continue
		}
		values[key.Value] = fileValue{text, file + ":" + strconv.Itoa(node.Line)}
	}
	return values, errors.Join(errs...)
}

// yamlScalarText returns the text of a scalar node, or the comma-separated items of a non-empty
// list of scalars. ok is false for null and for any other node.
func yamlScalarText(node *yaml.Node) (text string, ok bool) {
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

// yamlMappingText returns a mapping of scalars in the form "name=value, ...".
func yamlMappingText(node *yaml.Node) (text string, ok bool) {
	var entries []string
	for pair := range slices.Chunk(node.Content, 2) {
		value, ok := yamlScalarText(pair[1])
		if !ok || strings.Contains(value, ",") {
			return "", false
		}
		entries = append(entries, pair[0].Value+"="+value)
	}
	return strings.Join(entries, ", "), true
}

// MostSimilarFlag returns the setting flag that is most similar to a misspelled flag name, or "" if
// none is similar.
func MostSimilarFlag(flag string) string {
	var flags []string
	for _, s := range All() {
		flags = append(flags, s.FlagName())
	}
	return MostSimilar(flag, flags)
}

// didYouMean returns an error message suffix that suggests the candidate most similar to word, or
// "" if none is similar.
func didYouMean(word string, candidates []string) string {
	if best := MostSimilar(word, candidates); best != "" {
		return "; did you mean " + best + "?"
	}
	return ""
}

// MostSimilar returns the candidate with the smallest edit distance to word, or "" if that distance
// exceeds a third of the length of word.
func MostSimilar(word string, candidates []string) string {
	best, distance := "", len(word)/3+1
	for _, candidate := range candidates {
		if d := editDistance(word, candidate); d < distance {
			best, distance = candidate, d
		}
	}
	return best
}

// editDistance returns the Levenshtein distance between a and b, in bytes.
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
