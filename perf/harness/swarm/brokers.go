package main

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"runtime/pprof"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"felix/broker/api"
	"felix/broker/rbac"
	"felix/client"
	"felix/netio/sockets"
	"felix/perf/harness/internal/scenario"
	"felix/perf/load"
)

// Each broker has a random loopback address of its own, so that it can keep fixed ports across a restart. The
// cores use the ports that follow clientPort.
const (
	clientPort = 25000
	adminPort  = 25080
	kafkaPort  = 25092
	peerPort   = 25100
)

// raceOptions makes a program exit at its first data race, and removes the race detector's pause at exit.
const raceOptions = "GORACE=halt_on_error=1 atexit_sleep_ms=0"

// raceFilePrefix starts the names of the files with the brokers' race reports.
const raceFilePrefix = "race-"

var namespacePath = api.NamespacePath("default", "default")

// A deployment is the standalone broker or the cluster of a trial.
type deployment struct {
	trial    *trial
	nodes    []*node
	adminKey string // has all permissions
	// caFile and clientKey are set by start. clientKey is empty unless clients must authenticate.
	caFile, clientKey string
	// kafkaUser has clientKey as its password. It is empty if the brokers start with an older release.
	kafkaUser string
}

// A node is one broker of a deployment.
type node struct {
	scenario.Broker
	name  string
	host  string
	admin *api.Client
	idle  resources // see recordIdleState
}

func (n *node) address(port int) string { return fmt.Sprint(n.host, ":", port) }

func allowedCPUs() int { return runtime.NumCPU() }

// newDeployment configures the brokers of the trial without starting them.
func (t *trial) newDeployment() *deployment {
	d := &deployment{trial: t, adminKey: rand.Text() + rand.Text()}
	count := 1
	if t.has("cluster") {
		count = 3
	}
	for i := range count {
		d.nodes = append(d.nodes, d.newNode(load.NodeName(i)))
	}
	if count == 1 {
		return d
	}
	for _, n := range d.nodes {
		n.Config.Args = append(n.Config.Args, "--node-name", n.name, "--peer-listen", n.address(peerPort),
			"--cluster-peers", strings.Join(d.addresses(peerPort), ","), "--cluster-secret-file", d.secretFile())
	}
	return d
}

// secretFile returns the path of the file with the admin key, which is also the secret of the cluster.
func (d *deployment) secretFile() string { return filepath.Join(d.trial.dir, "secret") }

// newNode configures a standalone broker with the plan's settings. Its data directory has the given name.
func (d *deployment) newNode(name string) *node {
	t := d.trial
	n := &node{name: name, host: sockets.RandomLoopbackHost()}
	n.admin = &api.Client{
		BaseURL: "http://" + n.address(adminPort), Token: api.StaticToken(d.adminKey), DisableKeepAlives: true,
	}
	values := settings{
		"listen": n.address(clientPort), "advertise": n.host,
		"admin": n.address(adminPort), "admin_key_file": d.secretFile(),
		"kafka_listen": n.address(kafkaPort), "kafka_tls": t.kafkaUsesTLS(), "max_frame_bytes": t.frameBytes,
		// These waits are shortened to fit into a trial.
		"kafka_group_session_ms": 10_000, "group_handover_window_ms": handoverWindow.Milliseconds(),
	}
	if t.has(storeFeatures...) {
		maps.Copy(values, t.storeSettings())
	}
	for _, f := range features {
		if f.settings != nil && t.has(f.name) {
			maps.Copy(values, f.settings(t.plan.random(f.name)))
		}
	}
	n.Config = load.ProcessConfig{
		Command: []string{t.env.felixd}, DataDir: filepath.Join(t.dir, name),
		// A race report can be longer than the part of the log that load.Process keeps.
		Env: []string{raceOptions + " log_path=" + filepath.Join(t.dir, raceFilePrefix+name)},
	}
	cores := pick(t.plan.random("cores"), 1, 2, 2, 3)
	if t.has("cluster") {
		cores = min(cores, 2) // Each core adds three lanes, and a new cluster needs seconds for each lane.
	}
	if !t.has("pinned") { // An unpinned broker has one core for each of Go's processors.
		n.Config.Env = append(n.Config.Env, fmt.Sprint("GOMAXPROCS=", cores))
	}
	for _, key := range slices.Sorted(maps.Keys(values)) {
		n.Config.Args = append(n.Config.Args, fmt.Sprintf("--%s=%v", strings.ReplaceAll(key, "_", "-"), values[key]))
	}
	return n
}

func (d *deployment) addresses(port int) (addresses []string) {
	for _, n := range d.nodes {
		addresses = append(addresses, n.address(port))
	}
	return addresses
}

// start starts all brokers, waits until they are stable, and records their idle state.
func (d *deployment) start(a *app) error {
	if err := os.WriteFile(d.secretFile(), []byte(d.adminKey), 0o600); err != nil {
		return err
	}
	if a.hasUpgrade() {
		// The oldest build must create the data, but the idle state must be that of the final build.
		d.restartAll(a, a.env.upgrade.old)
		defer d.restartAll(a, a.env.upgrade.old)
	}
	d.restartAll(a, a.env.felixd)
	if a.ctx.Err() != nil {
		return a.ctx.Err()
	}
	d.caFile = d.nodes[0].CAFile
	if a.has("api-keys") {
		d.createClientKey(a)
	}
	for _, n := range d.nodes {
		n.recordIdleState(a)
	}
	return nil
}

// restartAll stops the brokers that are running, starts all brokers with a program, and waits until they are stable.
func (d *deployment) restartAll(a *app, felixd string) {
	var tasks sync.WaitGroup
	for _, n := range d.nodes {
		tasks.Go(func() { a.must("stop broker "+n.name, n.Stop(syscall.SIGTERM)) })
	}
	tasks.Wait()
	for _, n := range d.nodes {
		n.Config.Command = []string{felixd}
		tasks.Go(func() { n.start(a) })
	}
	tasks.Wait()
	d.awaitStability(a)
}

// awaitStability waits until every broker of a cluster reports it as stable.
func (d *deployment) awaitStability(a *app) {
	if len(d.nodes) == 1 {
		return
	}
	for _, n := range d.nodes {
		a.await(func() error {
			report, err := n.admin.Cluster(a.ctx)
			if err == nil && !report.Stable {
				err = fmt.Errorf("broker %s does not report the cluster as stable: %+v", n.name, report)
			}
			return err
		})
	}
}

// await waits until condition returns nil. Its last error explains the stall if that never happens.
func (a *app) await(condition func() error) {
	lastLog := time.Now()
	for err := condition(); err != nil && a.ctx.Err() == nil; err = condition() {
		a.setState("%v", err)
		if time.Since(lastLog) > 3*time.Second {
			lastLog = time.Now()
			a.logVerbosely("%s is waiting: %v", a.name, err)
		}
		scenario.Sleep(a.ctx, retryPause)
	}
	a.madeProgress()
}

// createClientKey creates an API key that may use everything in the tenant.
func (d *deployment) createClientKey(a *app) {
	tenant := api.TenantPath("default")
	var key api.Key
	a.must("create an API key", a.request(http.MethodPost, tenant+"/keys", api.KeyRequest{Name: "swarm"}, &key))
	if !a.hasUpgrade() && !a.env.hasOldBrokers {
		// The key's role is granted last, so a broker that accepts the key also knows the user.
		var user api.User
		request := api.UserRequest{Name: "swarm", Password: key.Key}
		a.must("create a user", a.request(http.MethodPost, tenant+"/users", request, &user))
		binding := rbac.RoleBinding{User: user.Principal, Role: "role:admin"}
		a.must("grant the role admin", a.request(http.MethodPost, tenant+"/rbac/groupings", binding, nil))
		d.kafkaUser = user.Name
	}
	binding := rbac.RoleBinding{User: key.Principal, Role: "role:admin"}
	a.must("grant the role admin", a.request(http.MethodPost, tenant+"/rbac/groupings", binding, nil))
	d.clientKey = key.Key
	for _, n := range d.nodes {
		asClient := *n.admin
		asClient.Token = api.StaticToken(key.Key)
		a.await(func() error {
			_, err := asClient.Do(a.ctx, http.MethodGet, namespacePath+"/streams", nil, nil)
			return err
		})
	}
}

// start starts the broker, and fails the trial if it ever exits without a call to Stop.
func (n *node) start(a *app) bool {
	if !a.must("start broker "+n.name, n.Start(a.ctx)) {
		return false
	}
	process := n.Process()
	if process == nil { // The trial has failed and has killed its brokers in the meantime.
		return false
	}
	go func() {
		<-process.Exited()
		if n.Process() == process {
			a.fail(fmt.Errorf("broker %s has exited", n.name))
		}
	}()
	return true
}

// stopBrokers drains the brokers and verifies their logs.
func (a *app) stopBrokers() {
	a.checkScrubbers()
	var stopping sync.WaitGroup
	for _, n := range a.brokers.nodes {
		stopping.Go(func() {
			if a.must("stop broker "+n.name, n.Stop(syscall.SIGTERM)) {
				a.madeProgress()
				a.must("verify the log of broker "+n.name, a.runCLI("wal", "verify", n.Config.DataDir))
			}
		})
	}
	stopping.Wait()
}

// kill ends the brokers that are still running after a failure.
func (d *deployment) kill() {
	for _, n := range d.nodes {
		_ = n.Stop(syscall.SIGKILL) // collectEvidence has reported a broker that has exited
	}
}

var (
	crashPattern = regexp.MustCompile(`(?m)^(panic: |fatal error: )`)
	// longStackPattern matches a stack of a race report, and captures its first eight frames.
	longStackPattern = regexp.MustCompile(`(?m)((?:^  .*\n){16})(?:^  .*\n)+`)
)

// collectEvidence saves the state of the brokers in a new directory. A broker's crash usually causes other errors
// first, so the returned error starts with the report of a crash, if there is one, and ends with failure.
func (d *deployment) collectEvidence(failure error) (dir string, report error) {
	dir, err := os.MkdirTemp("", fmt.Sprintf("felix-swarm-seed-%d-", d.trial.seed))
	errs := []error{failure, err}
	save := func(name string, content []byte) {
		errs = append(errs, os.WriteFile(filepath.Join(dir, name), content, 0o644))
	}
	ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
	defer cancel()
	var stacks strings.Builder
	errs = append(errs, pprof.Lookup("goroutine").WriteTo(&stacks, 1))
	save("swarm.goroutines", []byte(stacks.String()))
	for _, n := range d.nodes {
		for name, path := range map[string]string{
			"goroutines": "/debug/pprof/goroutine?debug=1", "metrics": "/metrics", "status": "/v1/status",
		} {
			var content []byte
			if _, err := n.admin.Do(ctx, http.MethodGet, path, nil, &content); err == nil {
				save(n.name+"."+name, content)
			}
		}
		save(n.name+".command", []byte(strings.Join(slices.Concat(n.Config.Env, n.Config.Args), "\n")+"\n"))
		if process := n.Process(); process != nil {
			log := process.LogTail()
			save(n.name+".log", []byte(log+"\n"))
			if at := crashPattern.FindStringIndex(log); at != nil {
				errs = slices.Insert(errs, 0, fmt.Errorf("broker %s has crashed: %s", n.name, log[at[0]:]))
			}
		}
	}
	races, _ := filepath.Glob(filepath.Join(d.trial.dir, raceFilePrefix+"*")) // the pattern is valid
	for _, path := range races {
		text, err := os.ReadFile(path)
		save(filepath.Base(path), text)
		summary := longStackPattern.ReplaceAllString(string(text), "$1")
		errs = slices.Insert(errs, 0, err, fmt.Errorf("a broker has reported a data race:\n%s", summary))
	}
	return dir, errors.Join(errs...)
}

// request sends a request to the REST API of a random broker.
func (a *app) request(method, path string, body, response any) error {
	_, err := a.anyNode().admin.Do(a.ctx, method, path, body, response)
	return err
}

// mustRequest repeats a request that is safe to repeat, until it succeeds or the trial fails.
func (a *app) mustRequest(method, path string, body, response any) {
	a.retry(method+" "+path, func() error { return a.request(method, path, body, response) })
}

func (a *app) anyNode() *node { return pick(a.random, a.brokers.nodes...) }

// dial connects a Go client, and returns nil if the trial fails first. The caller must release the client.
func (a *app) dial() *client.Client {
	if a.sharedClient != nil {
		return a.sharedClient
	}
	return a.dialAddresses(a.shuffledAddresses(clientPort), a.brokers.caFile)
}

// release closes a client that dial has returned, unless other applications share it.
func (t *trial) release(c *client.Client) {
	if c != t.sharedClient {
		c.Close()
	}
}

func (t *trial) closeSharedClient() {
	if t.sharedClient != nil {
		t.sharedClient.Close()
	}
}

func (a *app) dialAddresses(addresses []string, caFile string) (c *client.Client) {
	transport := client.TCP
	if a.has("quic") && a.chance(0.75) {
		transport = client.QUIC
	}
	options := []client.Option{
		client.WithCAFile(caFile), client.WithToken(a.brokers.clientKey), client.WithName(a.name),
		client.WithTransport(transport), client.WithTuning(client.Tuning{PublishStreams: pick(a.random, 1, 4)}),
	}
	a.retry("connect", func() (err error) {
		c, err = client.Dial(a.ctx, strings.Join(addresses, ","), options...)
		return err
	})
	return c
}

// shuffledAddresses returns the brokers' addresses in random order, so that clients start at different brokers.
func (a *app) shuffledAddresses(port int) []string {
	addresses := a.brokers.addresses(port)
	a.Shuffle(len(addresses), func(i, j int) { addresses[i], addresses[j] = addresses[j], addresses[i] })
	return addresses
}

// cliCommand returns a command that runs the felix program as a client of the brokers.
func (a *app) cliCommand(ctx context.Context, args ...string) *exec.Cmd {
	d := a.brokers
	command := exec.CommandContext(ctx, a.env.felix, args...)
	command.Env = append(os.Environ(), raceOptions, "HOME="+a.dir, "XDG_CONFIG_HOME="+a.dir,
		"FELIX_SERVER="+strings.Join(a.shuffledAddresses(clientPort), ","), "FELIX_CA_FILE="+d.caFile,
		"FELIX_ADMIN="+a.anyNode().address(adminPort),
		"FELIX_AUTH_TOKEN="+cmp.Or(d.clientKey, "anonymous"))
	return command
}

// runCLI runs the felix program to its end. An error includes its output.
func (a *app) runCLI(args ...string) error {
	output, err := a.cliCommand(a.ctx, args...).CombinedOutput()
	return cliError(err, output)
}
