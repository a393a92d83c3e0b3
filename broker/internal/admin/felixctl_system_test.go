//go:build system

package admin

import (
	"os"
	"os/exec"
	"strings"
	"testing"
)

// The test runs the published CLI, whose path is in FELIX_FELIXCTL.
func TestFelixctl(t *testing.T) {
	program := os.Getenv("FELIX_FELIXCTL")
	if program == "" {
		t.Skip("it takes minutes to build; .ci/nightly felixctl runs it")
	}
	f := startFixture(t, true)
	unprivileged, root := f.key("nobody"), f.key("root", clusterAdmin)
	f.allowAll.Store(false)
	const rejected, notFound = 4, 5
	run := func(token string, args ...string) (int, string) {
		cmd := exec.CommandContext(t.Context(), program, args...)
		cmd.Env = []string{"HOME=" + t.TempDir(), "FELIX_AUTH_TENANT=t1", "FELIX_NAMESPACE=n",
			"FELIX_CONTROLPLANE_URL=http://" + f.server.Addr().String(), "FELIX_CONTROLPLANE_TOKEN=" + token}
		output, _ := cmd.CombinedOutput()
		return cmd.ProcessState.ExitCode(), string(output)
	}
	for _, p := range published {
		args, allowed := strings.Fields(p.command), 0
		if _, help := run("", append(args, "--help")...); strings.Contains(help, "--yes") && !strings.Contains(p.command, "dry-run") {
			args = append(args, "--yes")
		}
		if p.status >= 400 {
			allowed = map[bool]int{true: notFound, false: rejected}[p.status == 404]
		}
		for i, want := range []int{rejected, rejected, allowed} {
			if code, output := run([]string{"", unprivileged, root}[i], args...); code != want {
				t.Errorf("felixctl %s, caller %d: exit code %d, want %d\n%s", p.command, i, code, want, output)
			}
		}
	}
}
