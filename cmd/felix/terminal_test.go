package main

import (
	"fmt"
	"html"
	"io"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"charm.land/cvt"
	uv "github.com/charmbracelet/ultraviolet"
	"github.com/charmbracelet/x/ansi"
)

// felixArgv0 is the program name that makes the test binary act as the felix command.
const felixArgv0 = "felix"

// A terminal is a felix process on a pseudo-terminal, with an emulator at the other end.
type terminal struct {
	t       testing.TB
	cmd     *exec.Cmd
	master  *os.File
	screen  *cvt.SafeEmulator
	raw     syncBuffer    // all output of the process
	changed chan struct{} // closed at the end of its output

	drawing sync.Mutex // held while the screen changes or is captured
	words   []word     // the words of the screen that press returned last
}

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func openTerminal(t testing.TB, width, height int, environ []string, args ...string) *terminal {
	t.Helper()
	master, slave := openPTY(t)
	defer slave.Close()
	term := &terminal{t: t, master: master, screen: cvt.NewSafeEmulator(width, height), changed: make(chan struct{}, 1)}
	term.resize(width, height)
	if dir := os.Getenv("GOCOVERDIR"); dir != "" { // An instrumented program prints a warning without it.
		environ = append(environ, "GOCOVERDIR="+dir)
	}
	term.cmd = &exec.Cmd{
		Path: "/proc/self/exe", Args: append([]string{felixArgv0}, args...), Stdin: slave, Stdout: slave, Stderr: slave,
		Env:         append([]string{"TERM=xterm-256color", "LANG=C.UTF-8", "XDG_CONFIG_HOME=" + t.TempDir()}, environ...),
		SysProcAttr: controllingTerminalAttr(),
	}
	must(t, term.cmd.Start())
	var copying sync.WaitGroup
	// Forward the emulator's responses to terminal queries.
	copying.Go(func() { io.Copy(master, term.screen); io.Copy(io.Discard, term.screen) })
	copying.Go(func() { io.Copy(term, master); term.screen.Close(); close(term.changed) })
	t.Cleanup(func() {
		term.cmd.Process.Kill()
		term.cmd.Wait()
		copying.Wait()
		master.Close()
	})
	return term
}

func (term *terminal) Write(p []byte) (int, error) {
	term.drawing.Lock()
	defer term.drawing.Unlock()
	n, err := io.MultiWriter(&term.raw, term.screen).Write(p)
	select {
	case term.changed <- struct{}{}:
	default:
	}
	return n, err
}

func (term *terminal) resize(width, height int) {
	term.screen.Resize(width, height)
	must(term.t, resizePTY(term.master, width, height))
}

// capture returns the text of the screen, and stores the words of the same screen in term.words.
func (term *terminal) capture() string {
	term.drawing.Lock()
	defer term.drawing.Unlock()
	term.words = term.readWords()
	return regexp.MustCompile(`(?m)[ \r]+$`).ReplaceAllString(ansi.Strip(term.screen.Render()), "")
}

// press types keys and waits until the screen contains all texts. It returns that screen, because a
// later screen may be partly drawn.
func (term *terminal) press(keys string, texts ...string) string {
	term.t.Helper()
	term.master.WriteString(keys)
	for running, timeout := true, time.After(testTimeout); ; {
		screen := term.capture()
		missing := slices.IndexFunc(texts, func(text string) bool { return !strings.Contains(screen, text) })
		if missing < 0 {
			return screen
		} else if !running {
			term.t.Fatalf("after %q the screen lacks\n%s\nIt is:\n%s", keys, texts[missing], screen)
		}
		select {
		case _, running = <-term.changed:
		case <-timeout:
			running = false
		}
	}
}

// wait waits for the process and its output, and returns the exit code.
func (term *terminal) wait() int {
	defer time.AfterFunc(testTimeout, func() { term.cmd.Process.Kill() }).Stop()
	term.cmd.Wait()
	for range term.changed {
	}
	return term.cmd.ProcessState.ExitCode()
}

// A word is a run of adjacent cells with the same style.
type word struct {
	x, y        int
	text, style string
}

func (term *terminal) readWords() (words []word) {
	for y := range term.screen.Height() {
		before := ""
		for x := range term.screen.Width() {
			cell := term.screen.CellAt(x, y)
			look := cellStyle(cell)
			if look != "" && look == before {
				words[len(words)-1].text += cell.Content
			} else if look != "" {
				words = append(words, word{x, y, cell.Content, look})
			}
			before = look
		}
	}
	return words
}

func cellStyle(cell *uv.Cell) string {
	switch {
	case strings.TrimSpace(cell.Content) == "":
		return ""
	case cell.Style.Fg == ansi.Red:
		return "red"
	case cell.Style.Fg != nil:
		return "amber"
	case cell.Style.Attrs&uv.AttrBold != 0:
		return "bold"
	case cell.Style.Attrs&uv.AttrFaint != 0:
		return "quiet"
	}
	return "plain"
}

// wordsIn returns the words with the given style on the screen that press returned last.
func (term *terminal) wordsIn(look string) (text string) {
	for _, w := range term.words {
		if w.style == look {
			text += " " + w.text
		}
	}
	return strings.TrimSpace(text)
}

// svg renders the screen that press returned last. Words are positioned individually and bars are
// shapes, so the image does not depend on a font.
func (term *terminal) svg() string {
	const cellWidth, cellHeight, margin = 9, 20, 24
	var out strings.Builder
	fmt.Fprintf(&out, `<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 %d %d" width="%[1]d" height="%[2]d">
<title>felix top, with example data; drawn by TestTopPicture</title>
<style>text{font-family:'JetBrains Mono',Menlo,'DejaVu Sans Mono',monospace;font-size:15px}
.plain{fill:#dcdcd7}.bold{fill:#fff;font-weight:700}.quiet{fill:#85878e}.red{fill:#ff7b66}.amber{fill:#e9a63c}</style>
<rect width="100%%" height="100%%" rx="8" fill="#141517"/>
`, term.screen.Width()*cellWidth+2*margin, term.screen.Height()*cellHeight+2*margin)
	for _, w := range term.words {
		x, y, runes := margin+w.x*cellWidth, margin+w.y*cellHeight+15, []rune(w.text)
		if runes[0] < '▁' || runes[0] > '█' {
			fmt.Fprintf(&out, "<text class=%q x=\"%d\" y=\"%d\">%s</text>\n", w.style, x, y, html.EscapeString(w.text))
			continue
		}
		path := ""
		for i, r := range runes {
			path += fmt.Sprintf("M%d %dv-%dh8V%[2]dz", x+i*cellWidth, y+2, 2*(r-'▁'+1))
		}
		fmt.Fprintf(&out, "<path class=%q d=%q/>\n", w.style, path)
	}
	return out.String() + "</svg>\n"
}
