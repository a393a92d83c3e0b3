package migrate

import (
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"os"
	"regexp"
	"strings"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl"
	"github.com/twmb/franz-go/pkg/sasl/plain"
	"github.com/twmb/franz-go/pkg/sasl/scram"
)

var (
	propertyPattern   = regexp.MustCompile(`^([^\s=:]+)\s*[=:]?\s*(.*)$`)
	jaasOptionPattern = regexp.MustCompile(`(\w+)\s*=\s*(?:"((?:[^"\\]|\\.)*)"|'((?:[^'\\]|\\.)*)'|([^\s;]+))`)
	escapePattern     = regexp.MustCompile(`\\(.)`)
)

// unescape removes the backslash before each escaped character. It does not decode escapes such as \n.
func unescape(text string) string { return escapePattern.ReplaceAllString(text, "$1") }

// parseProperties parses a Java properties file, including comments and continued lines.
func parseProperties(text string) map[string]string {
	properties := map[string]string{}
	var entry string
	for line := range strings.SplitSeq(text+"\n", "\n") {
		line = strings.TrimSpace(line)
		if entry == "" && (strings.HasPrefix(line, "#") || strings.HasPrefix(line, "!")) {
			continue
		}
		if backslashes := len(line) - len(strings.TrimRight(line, `\`)); backslashes%2 == 1 {
			entry += line[:len(line)-1]
			continue
		}
		if match := propertyPattern.FindStringSubmatch(entry + line); match != nil {
			properties[match[1]] = unescape(match[2])
		}
		entry = ""
	}
	return properties
}

// ClientOptions returns the TLS and SASL options for the text of a Java client's properties file, which may be empty.
// If caFile is not empty, it replaces the trust store, and TLS is the default protocol. Errors contain no password.
func ClientOptions(text, caFile string) ([]kgo.Opt, error) {
	properties := parseProperties(text)
	protocol := strings.ToUpper(properties["security.protocol"])
	if caFile != "" {
		protocol = cmp.Or(protocol, "SSL")
	}
	var options []kgo.Opt
	switch protocol {
	case "SSL", "SASL_SSL":
		config, err := tlsConfig(properties, caFile)
		if err != nil {
			return nil, err
		}
		options = append(options, kgo.DialTLSConfig(config))
	case "", "PLAINTEXT", "SASL_PLAINTEXT":
		if caFile != "" {
			return nil, fmt.Errorf("security.protocol is %s, which uses no CA; use SSL or SASL_SSL", protocol)
		}
	default:
		return nil, fmt.Errorf("security.protocol is %q; use PLAINTEXT, SSL, SASL_PLAINTEXT or SASL_SSL", protocol)
	}
	if strings.HasPrefix(protocol, "SASL_") {
		mechanism, err := saslMechanism(properties)
		if err != nil {
			return nil, err
		}
		options = append(options, kgo.SASL(mechanism))
	}
	return options, nil
}

func tlsConfig(properties map[string]string, caFile string) (*tls.Config, error) {
	config := new(tls.Config)
	if caFile = cmp.Or(caFile, properties["ssl.truststore.location"]); caFile != "" {
		certificates, err := os.ReadFile(caFile)
		if err != nil {
			return nil, err
		}
		config.RootCAs = x509.NewCertPool()
		if !config.RootCAs.AppendCertsFromPEM(certificates) {
			return nil, fmt.Errorf("%s has no PEM certificate; export the CA with keytool -exportcert -rfc, "+
				"and pass that file as --kafka-ca", caFile)
		}
	}
	if file := properties["ssl.keystore.location"]; file != "" {
		certificate, err := tls.LoadX509KeyPair(file, file)
		if err != nil {
			return nil, fmt.Errorf("ssl.keystore.location %s: %w; use a PEM file with the certificate and its "+
				"unencrypted key", file, err)
		}
		config.Certificates = []tls.Certificate{certificate}
	}
	return config, nil
}

// jaasLogin returns the user name and the password of a JAAS configuration.
func jaasLogin(config string) (user, password string) {
	options := map[string]string{}
	for _, match := range jaasOptionPattern.FindAllStringSubmatch(config, -1) {
		options[match[1]] = unescape(cmp.Or(match[2:]...))
	}
	return options["username"], options["password"]
}

func saslMechanism(properties map[string]string) (mechanism sasl.Mechanism, err error) {
	user, password := jaasLogin(properties["sasl.jaas.config"])
	switch name := properties["sasl.mechanism"]; name {
	case "PLAIN":
		mechanism = plain.Auth{User: user, Pass: password}.AsMechanism()
	case "SCRAM-SHA-256":
		mechanism = scram.Auth{User: user, Pass: password}.AsSha256Mechanism()
	case "SCRAM-SHA-512":
		mechanism = scram.Auth{User: user, Pass: password}.AsSha512Mechanism()
	default:
		return nil, fmt.Errorf("sasl.mechanism is %q; use PLAIN, SCRAM-SHA-256 or SCRAM-SHA-512", name)
	}
	if user == "" || password == "" {
		return nil, errors.New(`sasl.jaas.config has no login; add username="NAME" password="PASSWORD"`)
	}
	return mechanism, nil
}
