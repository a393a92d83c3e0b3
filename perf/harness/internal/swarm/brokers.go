package swarm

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
	"syscall"
	"time"

	"felix/broker/api"
	"felix/broker/rbac"
	"felix/client"
	"felix/core/pace"
	"felix/perf/load"
)

// raceOptions makes a program exit at its first data race, and removes the race detector's pause at exit.
const raceOptions = "GORACE=halt_on_error=1 atexit_sleep_ms=0"

// raceFilePrefix starts the names of the files with the brokers' race reports. The ID of the process follows.
const raceFilePrefix = "race"

var namespacePath = api.NamespacePath("default", "default")

// A deployment is the standalone broker or the cluster of a trial. Each broker has its own host.
type deployment struct {
	*load.Cluster
	trial    *trial
	adminKey string // has all permissions
	// caFile and clientKey are set by start. clientKey is empty unless clients must authenticate.
	caFile, clientKey string
	// user has clientKey as its password.
	user string
	idle map[*load.Node]resources // measured before any application has used the brokers
}

func allowedCPUs() int { return runtime.NumCPU() }

// zones has one zone for each broker of a cluster.
var zones = []string{"zone-a", "zone-b", "zone-c"}

func (t *trial) hasZones() bool { return t.has("cluster") && t.has("zones") }

// usesPassword reports whether Go and HTTP clients log in as the user, as Kafka clients do.
func (t *trial) usesPassword() bool { return t.has("api-keys") && t.has("passwords") }

func (t *trial) limitsHTTPClients() bool { return t.usesPassword() && t.has("identity-quota") }

// zone returns the zone of the application's clients.
func (a *app) zone() string { return pick(a.plan.random("zone of "+a.name), zones...) }

// newDeployment configures the brokers of the trial without starting them.
func (t *trial) newDeployment() (d *deployment, err error) {
	d = &deployment{trial: t, adminKey: rand.Text() + rand.Text(), idle: make(map[*load.Node]resources)}
	config := load.ClusterConfig{Process: t.brokerConfig(), Size: 1, OwnHosts: true}
	if t.has("cluster") {
		config.Size = 3
	}
	d.Cluster, err = load.NewCluster(config)
	if err != nil {
		return nil, err
	}
	for i, n := range d.Nodes {
		d.adopt(n)
		if t.has("http-worker", "http-cache") {
			n.Config.Args = append(slices.Clip(n.Config.Args), "--http-listen="+n.Addr(httpPort))
		}
		if t.hasZones() {
			n.Config.Env = append(slices.Clip(n.Config.Env), "FELIX_NODE_ZONE="+zones[i])
		}
	}
	return d, nil
}

// newRestored configures a standalone broker with the plan's settings, which gets its data from a backup.
func (d *deployment) newRestored(name string) *load.Node { return d.adopt(d.NewStandalone(name)) }

// adopt makes the trial the administrator of n, and fails the trial if n ever exits without a call to Stop.
func (d *deployment) adopt(n *load.Node) *load.Node {
	n.REST.Token = api.StaticToken(d.adminKey)
	n.OnExit = func() { d.trial.fail(fmt.Errorf("broker %s has exited", n.Name)) }
	return n
}

func (t *trial) adminKeyFile() string { return filepath.Join(t.dir, "admin.key") }

// brokerConfig returns the configuration that the plan gives every broker.
func (t *trial) brokerConfig() load.ProcessConfig {
	values := settings{
		"admin_key_file": t.adminKeyFile(), "kafka_tls": t.kafkaUsesTLS(), "max_frame_bytes": t.frameBytes,
		// These waits are shortened to fit into a trial.
		"kafka_groups: session_ms": 10_000, "group_handover_window_ms": handoverWindow.Milliseconds(),
	}
	values["backup_key_file"] = t.adminKeyFile() // Any secret serves as the key.
	if t.has(storeFeatures...) {
		maps.Copy(values, t.storeSettings())
	}
	for _, f := range features {
		if f.settings != nil && t.has(f.name) {
			maps.Copy(values, f.settings(t.plan.random(f.name)))
		}
	}
	if t.env.long != nil {
		maps.Copy(values, longRunSettings)
	}
	config := load.ProcessConfig{
		Command: []string{t.env.felixd},
		// A race report can be longer than the part of the log that load.Process keeps.
		Env: []string{raceOptions + " log_path=" + filepath.Join(t.dir, raceFilePrefix)},
	}
	if l := t.env.long; l != nil {
		config.Env = append(config.Env, l.store.Env...)
	}
	cores := pick(t.plan.random("cores"), 1, 2, 2, 3)
	if t.has("cluster") {
		cores = min(cores, 2) // Each core adds three lanes, which make a trial slower.
	}
	if !t.has("pinned") { // An unpinned broker has one core for each of Go's processors.
		config.Env = append(config.Env, fmt.Sprint("GOMAXPROCS=", cores))
	}
	config.Args = append(config.Args, values.flags()...)
	return config
}

// start starts all brokers, waits until they are stable, and records their idle state.
func (d *deployment) start(a *app) error {
	if err := os.WriteFile(a.adminKeyFile(), []byte(d.adminKey), 0o600); err != nil {
		return err
	}
	if a.hasUpgrade() {
		// The older build must create the data, but the idle state must be that of the final build.
		a.restartAll(a.env.upgradeFrom)
		defer a.restartAll(a.env.upgradeFrom)
	}
	a.restartAll(a.env.felixd)
	if a.ctx.Err() != nil {
		return a.ctx.Err()
	}
	d.caFile = d.Nodes[0].CAFile
	if a.has("api-keys") {
		d.createClientKey(a)
	}
	for _, n := range d.Nodes {
		a.retry("measure broker "+n.Name, func() (err error) {
			d.idle[n], err = a.measure(n)
			return err
		})
	}
	return nil
}

// restartAll stops the brokers that are running, starts all brokers with a program, and waits until they are stable.
func (a *app) restartAll(felixd string) {
	a.must("stop the brokers", a.brokers.Stop(syscall.SIGTERM))
	a.must("start the brokers", a.brokers.ForEach(func(n *load.Node) error {
		n.Config.Command = []string{felixd}
		return n.Start(a.ctx)
	}))
	a.awaitStability()
}

// awaitStability waits until every broker of a cluster reports it as stable. Unlike load.Cluster, it repeats failed
// requests, because other applications disturb the brokers meanwhile.
func (a *app) awaitStability() {
	if len(a.brokers.Nodes) == 1 {
		return
	}
	a.unstableSince.Store(new(time.Now()))
	defer a.unstableSince.Store(nil)
	for _, n := range a.brokers.Nodes {
		a.await(func() error {
			report, err := n.REST.Cluster(a.ctx)
			if err == nil && !report.Stable && !(a.hasUpgrade() && onlyAwaitsProbation(report)) {
				err = fmt.Errorf("broker %s does not report the cluster as stable: %+v", n.Name, report)
			}
			return err
		})
	}
}

// await waits until condition returns nil. Its last error explains the stall if that never happens.
func (a *app) await(condition func() error) {
	start := time.Now()
	lastLog := start
	for err := condition(); err != nil && a.ctx.Err() == nil; err = condition() {
		a.setState("%v", err)
		if time.Since(lastLog) > 3*time.Second {
			lastLog = time.Now()
			a.logVerbosely("%s is waiting: %v", a.name, err)
			if a.env.long != nil && time.Since(start) < maxProbationWait && a.hasDegradedBroker() {
				a.madeProgress()
			}
		}
		pace.Sleep(a.ctx, retryPause)
	}
	a.madeProgress()
}

// createClientKey creates an API key that may use everything in the tenant.
func (d *deployment) createClientKey(a *app) {
	tenant := api.TenantPath("default")
	var key api.Key
	a.must("create an API key", a.request(http.MethodPost, tenant+"/keys", api.KeyRequest{Name: "swarm"}, &key))
	// The key's role is granted last, so a broker that accepts the key also knows the user.
	d.createUser(a, key.Key)
	binding := rbac.RoleBinding{User: key.Principal, Role: "role:admin"}
	a.must("grant the role admin", a.request(http.MethodPost, tenant+"/rbac/groupings", binding, nil))
	d.clientKey = key.Key
	for _, n := range d.Nodes {
		asClient := *n.REST
		asClient.Token = api.StaticToken(key.Key)
		a.await(func() error {
			_, err := asClient.Do(a.ctx, http.MethodGet, namespacePath+"/streams", nil, nil)
			return err
		})
	}
}

// createUser creates a user who may use everything in the tenant.
func (d *deployment) createUser(a *app, password string) {
	tenant := api.TenantPath("default")
	var user api.User
	request := api.UserRequest{Name: "swarm", Password: password}
	a.must("create a user", a.request(http.MethodPost, tenant+"/users", request, &user))
	binding := rbac.RoleBinding{User: user.Principal, Role: "role:admin"}
	a.must("grant the role admin", a.request(http.MethodPost, tenant+"/rbac/groupings", binding, nil))
	d.user = user.Name
	if r := a.plan.random("identity-quota"); a.has("identity-quota") {
		a.mustRequest(http.MethodPost, tenant+"/identity-quotas", api.IdentityQuota{
			Principal:          user.Principal,
			PublishBytesPerSec: new(pick[int64](r, 8<<20, 32<<20)),
			DeliverBytesPerSec: new(pick[int64](r, 16<<20, 64<<20)),
		}, nil)
	}
}

// start starts a broker, and reports whether that has succeeded.
func (a *app) start(n *load.Node) bool { return a.must("start broker "+n.Name, n.Start(a.ctx)) }

// stopBrokers drains the brokers and verifies their logs.
func (a *app) stopBrokers() {
	a.checkScrubbers()
	a.must("stop the brokers and verify their logs", a.brokers.ForEach(func(n *load.Node) error {
		if err := n.Stop(syscall.SIGTERM); err != nil {
			return fmt.Errorf("broker %s: %w", n.Name, err)
		}
		a.madeProgress()
		return a.runCLI("wal", "verify", n.Config.DataDir)
	}))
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
	save("failure", []byte(failure.Error()+"\n"))
	var stacks strings.Builder
	errs = append(errs, pprof.Lookup("goroutine").WriteTo(&stacks, 1))
	save("swarm.goroutines", []byte(stacks.String()))
	for _, n := range d.Nodes {
		for name, path := range map[string]string{
			"goroutines": "/debug/pprof/goroutine?debug=1", "metrics": "/metrics", "status": "/v1/status",
		} {
			var content []byte
			if _, err := n.REST.Do(ctx, http.MethodGet, path, nil, &content); err == nil {
				save(n.Name+"."+name, content)
			}
		}
		save(n.Name+".command", []byte(strings.Join(slices.Concat(n.Config.Env, n.Config.Args), "\n")+"\n"))
		if process := n.Process(); process != nil {
			log := process.LogTail()
			save(n.Name+".log", []byte(log+"\n"))
			if at := crashPattern.FindStringIndex(log); at != nil {
				errs = slices.Insert(errs, 0, fmt.Errorf("broker %s has crashed: %s", n.Name, log[at[0]:]))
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
	_, err := a.anyNode().REST.Do(a.ctx, method, path, body, response)
	return err
}

// mustRequest repeats a request that is safe to repeat, until it succeeds or the trial fails.
func (a *app) mustRequest(method, path string, body, response any) {
	a.retry(method+" "+path, func() error { return a.request(method, path, body, response) })
}

func (a *app) anyNode() *load.Node { return pick(a.random, a.brokers.Nodes...) }

// connect returns a Go client that is released when the application returns. It must be called on the application's
// own goroutine.
func (a *app) connect() *client.Client {
	c := a.dial()
	a.clients = append(a.clients, c)
	return c
}

// dial connects a Go client, which the caller must release. It ends the calling goroutine if the trial fails first.
func (a *app) dial() *client.Client {
	if a.sharedClient != nil {
		return a.sharedClient
	}
	return a.dialAddresses(a.shuffledAddresses(load.ClientPort), a.brokers.caFile, a.credential())
}

// credential returns the password or the API key of the applications.
func (a *app) credential() client.Option {
	if a.usesPassword() {
		return client.WithPassword(a.brokers.user, a.brokers.clientKey)
	}
	return client.WithToken(a.brokers.clientKey)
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

func (a *app) dialAddresses(addresses []string, caFile string, credential client.Option) (c *client.Client) {
	transport := client.TCP
	if a.has("quic") && a.chance(0.75) {
		transport = client.QUIC
	}
	tuning := client.Tuning{PublishStreams: pick(a.random, 1, 4)}
	if a.driver != nil {
		transport = a.driver.config.Transport
		tuning.RetryTimeout = a.env.Stall
		tuning.Attempts = 1000
	}
	options := []client.Option{
		client.WithCAFile(caFile), credential, client.WithName(a.name),
		client.WithTransport(transport), client.WithTuning(tuning),
	}
	if a.hasZones() {
		options = append(options, client.WithZone(a.zone()))
	}
	isConnected := a.retry("connect", func() (err error) {
		c, err = client.Dial(a.ctx, strings.Join(addresses, ","), options...)
		return err
	})
	if !isConnected {
		runtime.Goexit()
	}
	return c
}

// shuffledAddresses returns the brokers' addresses in random order, so that clients start at different brokers.
func (a *app) shuffledAddresses(port int) []string {
	addresses := a.brokers.Addrs(port)
	a.Shuffle(len(addresses), func(i, j int) { addresses[i], addresses[j] = addresses[j], addresses[i] })
	return addresses
}

// cliCommand returns a command that runs the felix program as a client of the brokers.
func (a *app) cliCommand(ctx context.Context, args ...string) *exec.Cmd {
	d := a.brokers
	command := exec.CommandContext(ctx, a.env.felix, args...)
	command.Env = append(os.Environ(), raceOptions, "HOME="+a.dir, "XDG_CONFIG_HOME="+a.dir,
		"FELIX_SERVER="+strings.Join(a.shuffledAddresses(load.ClientPort), ","), "FELIX_CA_FILE="+d.caFile,
		"FELIX_ADMIN="+a.anyNode().Addr(load.AdminPort),
		"FELIX_AUTH_TOKEN="+cmp.Or(d.clientKey, "anonymous"))
	if l := a.env.long; l != nil {
		command.Env = append(command.Env, l.store.Env...)
	}
	return command
}

// runCLI runs the felix program to its end. An error includes its output.
func (a *app) runCLI(args ...string) error {
	output, err := a.cliCommand(a.ctx, args...).CombinedOutput()
	return cliError(err, output)
}
