package interop

import (
	"net"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"felix/broker/api"
)

// This file runs the programs of docs/guides/python-rust as they are printed, except that the
// addresses are replaced with those of the test's brokers.

const (
	guideDir = "../../docs/guides/python-rust"

	// cargoTimeout allows for the first command, which compiles all dependencies.
	cargoTimeout = 25 * time.Minute
)

var (
	codeBlock       = regexp.MustCompile("(?ms)^```(\\w*)\n(.*?)^```$")
	fileNameComment = regexp.MustCompile(`\A(?:#|//) (\S+\.(?:py|rs|toml))\n`)
)

// A guide holds the programs of the page and their expected output.
type guide struct {
	// files maps a path to its content. A code block names its file in a comment on its first
	// line, and blocks with the same name are concatenated.
	files map[string]string
	// outputs maps the command in an sh block to the text block that follows it.
	outputs map[string]string
}

// readGuidePages returns the text of all pages of the guide. The Rust quick start comes first, because
// another page adds lines to its Cargo.toml.
func readGuidePages(t *testing.T) string {
	t.Helper()
	first := filepath.Join(guideDir, "rust.md")
	text, err := os.ReadFile(first)
	check(t, err)
	files, err := filepath.Glob(filepath.Join(guideDir, "*.md"))
	check(t, err)
	for _, file := range files {
		if file == first {
			continue
		}
		page, err := os.ReadFile(file)
		check(t, err)
		text = append(text, page...)
	}
	return string(text)
}

func readGuide(t *testing.T) guide {
	t.Helper()
	page := readGuidePages(t)
	g := guide{files: map[string]string{}, outputs: map[string]string{}}
	previous := ""
	for _, block := range codeBlock.FindAllStringSubmatch(page, -1) {
		kind, content := block[1], block[2]
		switch kind {
		case "python", "rust", "toml":
			name := fileNameComment.FindStringSubmatch(content)
			if name == nil {
				t.Fatalf("a %s block does not start with its file name:\n%s", kind, content)
			}
			g.files[name[1]] += content
		case "text":
			g.outputs[strings.TrimSpace(previous)] = content
		}
		previous = content
	}
	return g
}

// A guideLanguage describes how to run the page's programs in one language.
type guideLanguage struct {
	// quickstart, apiKey and exchange are commands as the page prints them.
	quickstart, apiKey, exchange string
	// lastStatement is the statement with which the exchange program ends.
	lastStatement string
	// subscribeLater is code that waits for three seconds and then subscribes.
	subscribeLater string
	// parallel is set if programs may run concurrently. Rust projects cannot, because they share
	// a target directory.
	parallel bool
	// execute runs a command in the project directory dir and returns its combined output.
	execute func(dir, commandLine string) (string, error)
}

var pythonGuide = guideLanguage{
	quickstart:     "python quickstart.py",
	apiKey:         "python api_key.py",
	exchange:       "python exchange.py",
	lastStatement:  `print("published")`,
	subscribeLater: `import time; time.sleep(3); client.subscribe("default", "default", "orders").close()`,
	parallel:       true,
	execute: func(dir, commandLine string) (string, error) {
		return runIn(dir, waitTimeout, guideEnviron(), tools.python, strings.Fields(commandLine)[1:]...)
	},
}

var rustGuide = guideLanguage{
	quickstart:    "cargo run",
	apiKey:        "cargo run --example api_key",
	exchange:      "cargo run --example exchange",
	lastStatement: `println!("published");`,
	subscribeLater: `tokio::time::sleep(std::time::Duration::from_secs(3)).await;
		Arc::new(client).subscribe("default", "default", "orders").await?;`,
	execute: func(dir, commandLine string) (string, error) {
		// These defaults come first, so that the caller's environment overrides them.
		environ := []string{
			"CARGO_TARGET_DIR=" + filepath.Join(tools.dir, "target"),
			"CARGO_PROFILE_DEV_DEBUG=0",
			"CARGO_INCREMENTAL=0",
		}
		args := append(strings.Fields(commandLine)[1:], "--quiet", "--ignore-rust-version")
		return runIn(dir, cargoTimeout, append(environ, guideEnviron()...), "cargo", args...)
	},
}

// guideEnviron returns the environment of a program, in which the token exchange bypasses any
// HTTP proxy.
func guideEnviron() []string {
	direct := "localhost," + os.Getenv("NO_PROXY") + "," + os.Getenv("no_proxy")
	return append(cleanEnviron(os.Environ()), "NO_PROXY="+direct, "no_proxy="+direct)
}

// The page must install the tested version, and must have no program that the tests do not run.
func TestGuideIsFullyTested(t *testing.T) {
	g := readGuide(t)
	page := readGuidePages(t)
	for _, want := range []string{
		"pip install " + published + "==" + publishedVersion + "\n",
		published + ` = "=` + publishedVersion + `"`,
	} {
		if !strings.Contains(page, want) {
			t.Errorf("the page does not contain %q", want)
		}
	}
	for _, l := range []guideLanguage{pythonGuide, rustGuide} {
		for _, commandLine := range []string{l.quickstart, l.apiKey, l.exchange} {
			if g.outputs[commandLine] == "" {
				t.Errorf("the page shows no output for %q", commandLine)
			}
		}
	}
	const programs = 6
	delete(g.files, "Cargo.toml")
	if len(g.files) != programs || len(g.outputs) != programs {
		t.Errorf("the page has %d programs and %d outputs, but the tests run %d",
			len(g.files), len(g.outputs), programs)
	}
}

func TestPythonGuide(t *testing.T) {
	requirePythonClient(t)
	t.Parallel()
	testGuide(t, pythonGuide)
}

func TestRustGuide(t *testing.T) {
	if !rustEnabled() {
		t.Skip("it compiles the Rust client; FELIX_INTEROP_RUST=1 runs it")
	}
	// Compile the dependencies first, because that can take longer than a test broker may run.
	dir := t.TempDir()
	writeFiles(t, dir, readGuide(t).files)
	if printed, err := rustGuide.execute(dir, "cargo build --all-targets"); err != nil {
		t.Fatalf("cargo build: %v\n%s", err, printed)
	}
	testGuide(t, rustGuide)
	t.Run("compacted stream", testRustClientPassesCompactedOffsets)
}

func testGuide(t *testing.T, l guideLanguage) {
	scenario := func(name string, body func(*testing.T, guide)) {
		t.Run(name, func(t *testing.T) {
			if l.parallel {
				t.Parallel()
			}
			body(t, readGuide(t))
		})
	}
	scenario("quick start", func(t *testing.T, g guide) {
		b := startBroker(t)
		g.expectOutput(t, l, g.writeProject(t, b, ""), l.quickstart)
	})
	scenario("secured broker", func(t *testing.T, g guide) {
		b := startSecuredBroker(t)
		dir := g.writeProject(t, b, b.createGuideKey())
		g.expectOutput(t, l, dir, l.apiKey)
		g.expectOutput(t, l, dir, l.exchange)
	})
	scenario("secured cluster", func(t *testing.T, g guide) {
		first := startSecuredBroker(t)
		key := first.createGuideKey()
		first.addSecuredBroker()
		last := first.addSecuredBroker()
		eventually(t, "the cluster to become stable", func() bool {
			report, err := api.NewSocketClient(last.AdminSocket).Cluster(t.Context())
			return err == nil && report.Stable
		})
		dir := g.writeProject(t, last, key)
		g.expectOutput(t, l, dir, l.apiKey)
		g.expectOutput(t, l, dir, l.exchange)
	})
	// The exchange program is extended to subscribe after its first token has expired.
	scenario("token renewal", func(t *testing.T, g guide) {
		b := startSecuredBroker(t, "--exchange-token-ttl-seconds", "2")
		for name, content := range g.files {
			g.files[name] = strings.Replace(content, l.lastStatement, l.lastStatement+"\n"+l.subscribeLater, 1)
		}
		printed, err := l.execute(g.writeProject(t, b, b.createGuideKey()), l.exchange)
		if err != nil || !strings.Contains(printed, "published\nfetched a token") {
			t.Fatalf("%s did not renew its token: %v\n%s", l.exchange, err, printed)
		}
	})
}

// writeProject writes the page's files, b's CA file and an API key to a new directory, which it
// returns.
func (g guide) writeProject(t *testing.T, b *brokerProcess, key string) string {
	t.Helper()
	onLocalhost := func(addr string) string {
		_, port, err := net.SplitHostPort(addr)
		check(t, err)
		return net.JoinHostPort("localhost", port)
	}
	addresses := strings.NewReplacer(
		"127.0.0.1:5000", b.Listen,
		"felix.example.org:5000", onLocalhost(b.Listen),
		"felix.example.org:8080", onLocalhost(b.Admin),
		"felix.example.org", "localhost",
	)
	ca, err := os.ReadFile(b.CAFile)
	check(t, err)
	// "felix key create" ends the key file with a newline.
	files := map[string]string{"cert.pem": string(ca), "shop.key": key + "\n"}
	for name, content := range g.files {
		files[name] = addresses.Replace(content)
	}
	dir := t.TempDir()
	writeFiles(t, dir, files)
	return dir
}

func writeFiles(t *testing.T, dir string, files map[string]string) {
	t.Helper()
	for name, content := range files {
		path := filepath.Join(dir, name)
		check(t, os.MkdirAll(filepath.Dir(path), 0o700))
		check(t, os.WriteFile(path, []byte(content), 0o600))
	}
}

// expectOutput runs a command in dir and compares its output with the output on the page.
func (g guide) expectOutput(t *testing.T, l guideLanguage, dir, commandLine string) {
	t.Helper()
	printed, err := l.execute(dir, commandLine)
	if want := g.outputs[commandLine]; err != nil || printed != want {
		t.Fatalf("%s ended with %v and printed:\n%s\nThe page shows:\n%s", commandLine, err, printed, want)
	}
}

// startSecuredBroker starts a broker that requires authentication. Its admin listener is on the
// wildcard address, because a loopback listener does not use TLS.
func startSecuredBroker(t *testing.T, args ...string) *brokerProcess {
	t.Helper()
	return startBroker(t, append([]string{
		"--auth", "tokens", "--admin", "0.0.0.0:0", "--advertise", "localhost", "--segment-bytes", "4 MiB",
	}, args...)...)
}

// addSecuredBroker starts a broker that joins b's cluster.
func (b *brokerProcess) addSecuredBroker() *brokerProcess {
	b.t.Helper()
	var invitation struct{ Token string }
	b.postToSocket("/v1/cluster/invitations", command{"auto": true}, &invitation)
	file := filepath.Join(b.t.TempDir(), "token")
	check(b.t, os.WriteFile(file, []byte(invitation.Token), 0o600))
	return startSecuredBroker(b.t, "--join", file)
}

// createGuideKey does the same as "felix key create shop --role developer" and returns the key.
func (b *brokerProcess) createGuideKey() string {
	b.t.Helper()
	tenantPath := api.TenantPath("default")
	var created struct{ Key string }
	b.postToSocket("/v1/tenants", command{"tenant_id": "default"}, nil)
	b.postToSocket(tenantPath+"/keys", command{"name": "shop"}, &created)
	b.postToSocket(tenantPath+"/rbac/groupings", command{"user": "key:shop", "role": "role:developer"}, nil)
	return created.Key
}

// postToSocket sends a request to the admin socket, which needs no credential.
func (b *brokerProcess) postToSocket(path string, body, response any) {
	b.t.Helper()
	_, err := api.NewSocketClient(b.AdminSocket).Do(stepContext(b.t), http.MethodPost, path, body, response)
	if err != nil {
		b.t.Fatalf("POST %s: %v", path, err)
	}
}
