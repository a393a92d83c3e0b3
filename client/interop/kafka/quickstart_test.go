package kafka

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"
)

const (
	kafkaPage      = repositoryRoot + "/docs/kafka.md"
	quickStartPage = repositoryRoot + "/docs/guides/kafka/quick-start.md"

	// exampleTimeout allows for downloading and compiling a client.
	exampleTimeout = 10 * time.Minute
)

var (
	codeBlock       = regexp.MustCompile("(?ms)^```(\\w*)\n(.*?)^```$")
	fileNameComment = regexp.MustCompile(`\A(?:#|//) (\S+\.\w+)\n`)
)

// pageSection returns the text below a second-level heading of docs/kafka.md.
func pageSection(t *testing.T, heading string) string {
	t.Helper()
	_, section, found := strings.Cut(readFile(t, kafkaPage), "\n## "+heading+"\n")
	if !found {
		t.Fatalf("%s has no section %q", kafkaPage, heading)
	}
	section, _, _ = strings.Cut(section, "\n## ")
	return section
}

// Each subsection of the quick start has an optional program, whose first line names its file, and
// a shell script. The script's output must end with the text block that follows it.
func TestQuickStart(t *testing.T) {
	skipIfShort(t)
	requirePrograms(t, "kcat", "java", "mvn", pythonProgram, "node", "npm")
	subsections := strings.Split(readFile(t, quickStartPage), "\n## ")[1:]
	if len(subsections) != 5 {
		t.Fatalf("the quick start has %d subsections, want kcat, Java, Python, Node.js and Go", len(subsections))
	}
	for _, subsection := range subsections {
		heading, _, _ := strings.Cut(subsection, "\n")
		t.Run(heading, func(t *testing.T) {
			t.Parallel()
			runExample(t, strings.ReplaceAll(subsection, "localhost:9092", startDevelopmentBroker(t).Brokers))
		})
	}
}

func runExample(t *testing.T, subsection string) {
	dir := t.TempDir()
	var script, want string
	for _, block := range codeBlock.FindAllStringSubmatch(subsection, -1) {
		switch language, content := block[1], block[2]; language {
		case "sh":
			script = content
		case "text":
			want = content
		default:
			name := fileNameComment.FindStringSubmatch(content)
			if name == nil {
				t.Fatalf("a %s block does not start with its file name:\n%s", language, content)
			}
			writeFile(t, dir, name[1], content)
		}
	}
	if script == "" || want == "" {
		t.Fatal("the subsection lacks a script or its output")
	}
	cmd := exec.Command("sh", "-e", "-c", script)
	cmd.Dir = dir
	cmd.Env = environ("PATH=" + filepath.Dir(python(t)) + string(filepath.ListSeparator) + os.Getenv("PATH"))
	if got := output(t, exampleTimeout, cmd); !strings.HasSuffix(got, want) {
		t.Fatalf("the script printed:\n%s\nThe page shows:\n%s", got, want)
	}
}

// The page must name the versions that the tests run, and the number of tests that they exclude.
func TestCompatibilitySectionIsCurrent(t *testing.T) {
	section := pageSection(t, "Compatibility")
	for _, pin := range []struct{ row, file, version string }{
		{"Java client", mavenProject, `<kafka.version>(.*)<`},
		{"confluent-kafka", pythonRequirements, `confluent-kafka==(.*)`},
		{"kafka-python", pythonRequirements, `kafka-python==(.*)`},
		{"KafkaJS", nodePackage, `"kafkajs": "(.*)"`},
		{"franz-go", "go.mod", `twmb/franz-go v(\S+)`},
		{"sarama", "go.mod", `IBM/sarama v(\S+)`},
	} {
		version := regexp.MustCompile(pin.version).FindStringSubmatch(readFile(t, pin.file))[1]
		if !strings.Contains(section, "| "+pin.row+" | "+version) {
			t.Errorf("the section has no row for %s %s", pin.row, version)
		}
	}
	for _, file := range []string{"kgo.txt", "kafka-python.txt", "client-compatibility.txt"} {
		link := fmt.Sprintf("[%d](../client/interop/kafka/excluded/%s)", len(readExclusions(t, file)), file)
		if !strings.Contains(section, link) {
			t.Errorf("the section does not contain %s", link)
		}
	}
}
