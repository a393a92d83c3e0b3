package kafka

import (
	"crypto/sha256"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
)

const repositoryRoot = "../../.."

// The files that pin the versions of the clients. go.mod pins the Go clients.
const (
	pythonRequirements = "drivers/python/requirements.txt"
	nodePackage        = "drivers/node/package.json"
	mavenProject       = "drivers/java/pom.xml"
	flinkProject       = "drivers/flink/pom.xml"
	mirrorProject      = "drivers/mirror/pom.xml"
	sparkProject       = "drivers/spark/pom.xml"
	debeziumProject    = "drivers/debezium/pom.xml"
	quixRequirements   = "drivers/quix/requirements.txt"
)

var programsDir = flag.String("programs", "", "directory with the felixd to test; by default, the tests build it")

// buildDir is a temporary directory for the programs that the tests compile.
var buildDir string

func TestMain(m *testing.M) {
	var err error
	if buildDir, err = os.MkdirTemp("", "felix-kafka-"); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	defer os.RemoveAll(buildDir)
	m.Run()
}

// skipIfShort skips a test that is not part of the selection for -short.
func skipIfShort(t *testing.T) {
	t.Helper()
	if testing.Short() {
		t.Skip("it is not part of the short selection")
	}
}

// requirePrograms skips the test if a program is not installed, or fails it in CI.
func requirePrograms(t *testing.T, names ...string) {
	t.Helper()
	for _, name := range names {
		if _, err := exec.LookPath(name); err != nil && os.Getenv("CI") == "true" {
			t.Fatal(err)
		} else if err != nil {
			t.Skip(err)
		}
	}
}

// environ returns the environment of a child process. It lacks the variables that configure felixd
// or a test suite, and has the given entries.
func environ(entries ...string) []string {
	inherited := slices.DeleteFunc(os.Environ(), func(entry string) bool {
		prefix, _, _ := strings.Cut(entry, "_")
		return prefix == "FELIX" || prefix == "KGO" || prefix == "KAFKA"
	})
	return slices.Concat(inherited, []string{"PYTHONDONTWRITEBYTECODE=1"}, entries)
}

// runStep runs a step of an installation in dir. The error includes the program's output.
func runStep(dir, program string, args ...string) error {
	cmd := exec.Command(program, args...)
	cmd.Dir = dir
	if output, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("%s: %w\n%s", cmd, err, output)
	}
	return nil
}

// installOnce returns a function that calls install at most once and returns the resulting path.
// The installation needs the given programs.
func installOnce(install func() (string, error), programs ...string) func(*testing.T) string {
	once := sync.OnceValues(install)
	return func(t *testing.T) string {
		t.Helper()
		requirePrograms(t, programs...)
		path, err := once()
		check(t, err)
		return path
	}
}

// cached returns a directory in the user's cache that belongs to the current content of the file
// pins. Unless an earlier run completed the directory, it copies pins into it and calls fill.
func cached(pins string, fill func(dir string) error) (string, error) {
	content, err := os.ReadFile(pins)
	if err != nil {
		return "", err
	}
	cache, err := os.UserCacheDir()
	if err != nil {
		return "", err
	}
	sum := sha256.Sum256(content)
	dir := filepath.Join(cache, "felix-kafka-interop", fmt.Sprintf("%s-%x", filepath.Base(filepath.Dir(pins)), sum[:6]))
	marker := filepath.Join(dir, "complete")
	if _, err := os.Stat(marker); err == nil {
		return dir, nil
	}
	if err := errors.Join(os.RemoveAll(dir), os.MkdirAll(dir, 0o755)); err != nil {
		return "", err
	}
	if err := os.WriteFile(filepath.Join(dir, filepath.Base(pins)), content, 0o644); err != nil {
		return "", err
	}
	if err := fill(dir); err != nil {
		return "", err
	}
	return dir, os.WriteFile(marker, nil, 0o644)
}

// goProgram returns a function that builds the package pkg of the module in moduleDir once.
func goProgram(moduleDir, pkg string) func(*testing.T) string {
	return installOnce(func() (string, error) {
		path := filepath.Join(buildDir, filepath.Base(pkg))
		return path, runStep(moduleDir, "go", "build", "-o", path, pkg)
	})
}

var (
	buildFelixd       = goProgram(repositoryRoot, "./cmd/felixd")
	buildFranzDriver  = goProgram(".", "./drivers/franz")
	buildSaramaDriver = goProgram(".", "./drivers/sarama")
)

// felixd returns the path of the broker under test.
func felixd(t *testing.T) string {
	if *programsDir != "" {
		return filepath.Join(*programsDir, "felixd")
	}
	return buildFelixd(t)
}

const kgoPackage = "github.com/twmb/franz-go/pkg/kgo"

// kgoTests returns the path of the test binary of kgoPackage.
var kgoTests = installOnce(func() (string, error) {
	path := filepath.Join(buildDir, "kgo.test")
	return path, runStep(".", "go", "test", "-c", "-vet=off", "-o", path, kgoPackage)
})

// pythonProgram is the interpreter of the version in .python-version. The packages lz4 and kaskade, and the
// confluent-kafka that Quix Streams needs, have no build for Python 3.15.
const pythonProgram = "python3.14"

// createVirtualEnv creates the virtual environment "venv" in dir, with the packages of its requirements.txt.
func createVirtualEnv(dir string) error {
	if err := runStep(dir, pythonProgram, "-m", "venv", "venv"); err != nil {
		return err
	}
	pip := filepath.Join(dir, "venv/bin/pip")
	return runStep(dir, pip, "install", "--only-binary", ":all:", "-r", "requirements.txt")
}

// quixPython returns the interpreter that has Quix Streams.
var quixPython = installOnce(func() (string, error) {
	dir, err := cached(quixRequirements, createVirtualEnv)
	return filepath.Join(dir, "venv/bin/python"), err
}, pythonProgram)

// pythonDir returns a directory with the virtual environment "venv" and with kafka-python's source
// distribution.
var pythonDir = installOnce(func() (string, error) {
	return cached(pythonRequirements, func(dir string) error {
		if err := createVirtualEnv(dir); err != nil {
			return err
		}
		pip := filepath.Join(dir, "venv/bin/pip")
		return runStep(dir, pip, "download", "--no-deps", "--no-binary", ":all:", "--no-build-isolation",
			"--constraint", "requirements.txt", "kafka-python")
	})
}, pythonProgram)

// python returns the interpreter that has the Python clients.
func python(t *testing.T) string {
	return filepath.Join(pythonDir(t), "venv/bin/python")
}

// nodeDir returns a directory whose node_modules has KafkaJS.
var nodeDir = installOnce(func() (string, error) {
	return cached(nodePackage, installNodePackages)
}, "node", "npm")

// installNodePackages installs the dependencies of the package.json in dir.
func installNodePackages(dir string) error {
	return runStep(dir, "npm", "install", "--no-audit", "--no-fund", "--ignore-scripts")
}

// classPath returns a class path with Apache Kafka's jars and the Java driver.
var classPath = installOnce(func() (string, error) { return buildJava(mavenProject) }, "java", "javac", "mvn")

// flinkClassPath returns a class path with Flink's jars and the Flink job.
var flinkClassPath = installOnce(func() (string, error) { return buildJava(flinkProject) }, "java", "javac", "mvn")

// mirrorClassPath returns a class path with MirrorMaker and the libraries of its release.
var mirrorClassPath = installOnce(func() (string, error) { return downloadJars(mirrorProject) }, "java", "mvn")

// sparkClassPath returns a class path with Spark's jars and the Spark job.
var sparkClassPath = installOnce(func() (string, error) { return buildJava(sparkProject) }, "java", "javac", "mvn")

// debeziumPluginPath returns a directory for Connect's plugin.path. Its subdirectory has Debezium's jars.
var debeziumPluginPath = installOnce(func() (string, error) {
	jars, err := downloadJars(debeziumProject)
	return filepath.Dir(filepath.Dir(jars)), err
}, "java", "mvn")

// downloadJars downloads the jars of a Maven project, and returns their class path.
func downloadJars(project string) (string, error) {
	dir, err := cached(project, func(dir string) error {
		return runStep(dir, "mvn", "--batch-mode", "--quiet", "dependency:copy-dependencies", "-DoutputDirectory=lib")
	})
	return filepath.Join(dir, "lib", "*"), err
}

// buildJava downloads the jars of a Maven project, compiles the sources beside it, and returns the class path.
func buildJava(project string) (string, error) {
	jars, err := downloadJars(project)
	if err != nil {
		return "", err
	}
	classes := filepath.Join(buildDir, filepath.Dir(project))
	sources, err := filepath.Glob(filepath.Join(filepath.Dir(project), "*.java"))
	if err != nil {
		return "", err
	}
	options := []string{"-J-XX:TieredStopAtLevel=1", "-proc:none", "-cp", jars, "-d", classes}
	err = runStep(".", "javac", append(options, sources...)...)
	return jars + string(filepath.ListSeparator) + classes, err
}

// java returns the command for a Java program, with options that make a short run cheap.
func java(t *testing.T, mainClass string, args ...string) *exec.Cmd {
	return javaWith(t, classPath(t), mainClass, args...)
}

// javaWith is like java for any class path.
func javaWith(t *testing.T, classPath, mainClass string, args ...string) *exec.Cmd {
	options := []string{
		"-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Xmx384m", "-cp", classPath,
		"-Djava.io.tmpdir=" + t.TempDir(), // A killed JVM leaves its temporary files behind.
		"-Dorg.slf4j.simpleLogger.defaultLogLevel=warn",
		// Keep the log out of the output of the tools, for which the driver replaces System.err.
		"-Dorg.slf4j.simpleLogger.cacheOutputStream=true",
		mainClass,
	}
	return exec.Command("java", append(options, args...)...)
}
