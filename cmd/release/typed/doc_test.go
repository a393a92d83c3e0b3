// Package typed decodes the chart and the compose file strictly into the types of Kubernetes and Compose, and starts
// brokers with the settings that they give. It is a nested module, so that felix does not depend on those types.
package typed

import (
	"context"
	"crypto/tls"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/compose-spec/compose-go/v2/cli"
	apps "k8s.io/api/apps/v1"
	core "k8s.io/api/core/v1"
	policy "k8s.io/api/policy/v1"
	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	"sigs.k8s.io/yaml"
)

const testTimeout = 2 * time.Minute

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func need(t *testing.T, program string) {
	t.Helper()
	if _, err := exec.LookPath(program); err != nil && os.Getenv("CI") == "true" {
		t.Fatal(err)
	} else if err != nil {
		t.Skipf("this test needs %s", program)
	}
}

func helm(t *testing.T, values string) (string, error) {
	need(t, "helm")
	cmd := exec.Command("helm", "template", "mq", "../chart", "--namespace", "shop", "--kube-version", "1.30.0", "-f", "-")
	cmd.Stdin = strings.NewReader(values)
	out, err := cmd.CombinedOutput()
	return string(out), err
}

// render returns the objects of the chart by their kinds. An unknown or repeated field fails the test.
func render(t *testing.T, values string) map[string]runtime.Object {
	text, err := helm(t, values)
	if err != nil {
		t.Fatal(text)
	}
	scheme := runtime.NewScheme()
	builder := runtime.NewSchemeBuilder(apps.AddToScheme, core.AddToScheme, policy.AddToScheme)
	check(t, builder.AddToScheme(scheme))
	decoder := serializer.NewCodecFactory(scheme, serializer.EnableStrict).UniversalDeserializer()
	objects := map[string]runtime.Object{}
	for document := range strings.SplitSeq(text, "\n---\n") {
		object, kind, err := decoder.Decode([]byte(document), nil, nil)
		if err != nil {
			t.Fatalf("%v in\n%s", err, document)
		}
		objects[kind.Kind] = object
	}
	return objects
}

func TestChartWithEveryValue(t *testing.T) {
	objects := render(t, `{image: {repository: r, tag: t, pullSecrets: [{name: p}]}, replicas: 5, existingSecret: mine,
		tlsSecret: tls, storage: {className: fast}, spread: ScheduleAnyway, nodeSelector: {disk: nvme},
		tolerations: [{key: k, operator: Exists}], podAnnotations: {a: b}, settings: {retention_bytes: 10000000000},
		kafka: {enabled: true}}`)
	set, service := objects["StatefulSet"].(*apps.StatefulSet).Spec, objects["Service"].(*core.Service)
	budget := objects["PodDisruptionBudget"].(*policy.PodDisruptionBudget).Spec
	pod, settings := set.Template.Spec, objects["ConfigMap"].(*core.ConfigMap).Data["felix.yaml"]
	selects := func(selector map[string]string) bool { return labels.Equals(selector, set.Template.Labels) }
	zones := pod.TopologySpreadConstraints[0]
	for claim, holds := range map[string]bool{
		"pods start side by side":    set.PodManagementPolicy == apps.ParallelPodManagement,
		"pods find each other early": service.Spec.PublishNotReadyAddresses && service.Name == set.ServiceName,
		"the service has the pods":   selects(service.Spec.Selector) && selects(set.Selector.MatchLabels),
		"one is evicted at a time":   budget.MaxUnavailable.IntValue() == 1 && selects(budget.Selector.MatchLabels),
		"zones get equal shares":     zones.TopologyKey == core.LabelTopologyZone && selects(zones.LabelSelector.MatchLabels),
		"the given secret is used":   objects["Secret"] == nil && pod.Volumes[1].Secret.SecretName == "mine",
		"three brokers bootstrap it": strings.Count(settings, ":5100") == 3,
		"integers stay integers":     strings.Contains(settings, "retention_bytes: 10000000000\n"),
		"the Kafka port is declared": service.Spec.Ports[4].Port == 9092 && pod.Containers[0].Ports[4].ContainerPort == 9092,
	} {
		if !holds {
			t.Errorf("it is not true that %s", claim)
		}
	}
}

// Kubernetes rejects an update of these fields, so a change would break "helm upgrade" from 0.1.0-rc.1.
func TestChartKeepsImmutableFields(t *testing.T) {
	var want apps.StatefulSetSpec
	check(t, yaml.UnmarshalStrict([]byte(`{serviceName: mq, podManagementPolicy: Parallel,
		selector: {matchLabels: {app.kubernetes.io/name: felix, app.kubernetes.io/instance: mq}},
		volumeClaimTemplates: [{metadata: {name: data},
			spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 100Gi}}}}]}`), &want))
	set := render(t, "{image: {repository: r}}")["StatefulSet"].(*apps.StatefulSet)
	got := apps.StatefulSetSpec{
		ServiceName: set.Spec.ServiceName, PodManagementPolicy: set.Spec.PodManagementPolicy,
		Selector: set.Spec.Selector, VolumeClaimTemplates: set.Spec.VolumeClaimTemplates,
	}
	if set.Name != "mq" || got.String() != want.String() {
		t.Errorf("StatefulSet %s has\n%v\nwant\n%v", set.Name, &got, &want)
	}
}

func TestChartGracePeriodCoversTheDrain(t *testing.T) {
	for settings, want := range map[string]int64{"{}": 340, "{shutdown_drain_timeout_ms: 600000}": 915} {
		set := render(t, "{image: {repository: r}, settings: "+settings+"}")["StatefulSet"].(*apps.StatefulSet)
		if got := *set.Spec.Template.Spec.TerminationGracePeriodSeconds; got != want {
			t.Errorf("%s: the grace period is %d s, want %d s", settings, got, want)
		}
	}
}

func TestChartHasNoKafkaPortByDefault(t *testing.T) {
	if out, err := helm(t, "{image: {repository: r}}"); err != nil || strings.Contains(out, ":9092") ||
		strings.Contains(out, "name: kafka") {
		t.Errorf("the chart failed (%v) or has a Kafka port:\n%s", err, out)
	}
}

func TestChartWithAnObjectStore(t *testing.T) {
	objects := render(t, `{image: {repository: r}, objectStore: {url: "s3://b/p?region=r", credentialsSecret: keys},
		serviceAccountName: account, podLabels: {a: b}}`)
	pod := objects["StatefulSet"].(*apps.StatefulSet).Spec.Template
	settings := objects["ConfigMap"].(*core.ConfigMap).Data["felix.yaml"]
	if !strings.Contains(settings+"\n", "object_store: s3://b/p?region=r\n") || pod.Spec.ServiceAccountName != "account" ||
		pod.Spec.Containers[0].EnvFrom[0].SecretRef.Name != "keys" || pod.Labels["a"] != "b" {
		t.Errorf("got the settings\n%s\nand the pod %v", settings, &pod)
	}
}

func TestChartRejectsInvalidValues(t *testing.T) {
	for values, want := range map[string]string{
		"{}":                                    "image.repository is empty",
		"{image: {repository: r}, replicas: 2}": "replicas is 2",
		"{image: {repository: r}, settings: {data: /tmp}}":      "settings.data is set by the chart",
		"{image: {repository: r}, settings: {kafka_listen: x}}": "set kafka.enabled",
	} {
		if out, err := helm(t, values); err == nil || !strings.Contains(out, want) {
			t.Errorf("%s: %q is missing in %s", values, want, out)
		}
	}
}

// A box emulates a container: its paths are below a directory, and its addresses on loopback.
type box struct {
	t     *testing.T
	local func(string) string // translates paths and addresses
	env   []string
}

func build(t *testing.T) (bin string) {
	bin = t.TempDir() + "/"
	out, err := exec.Command("go", "build", "-C", "../..", "-o", bin, "./felix", "./felixd").CombinedOutput()
	if err != nil {
		t.Fatalf("%s", out)
	}
	return bin
}

// newBox takes pairs of an address and its local replacement.
func newBox(t *testing.T, addresses ...string) *box {
	root := t.TempDir()
	pairs := append([]string{"/var/", root + "/var/", "/run/", root + "/run/", "/etc/", root + "/etc/"}, addresses...)
	return &box{t, strings.NewReplacer(pairs...).Replace, []string{"XDG_CONFIG_HOME=" + root}}
}

func (b *box) write(file, content string, mode os.FileMode) {
	check(b.t, os.MkdirAll(filepath.Dir(b.local(file)), 0o755))
	check(b.t, os.WriteFile(b.local(file), []byte(b.local(content)), mode))
}

// start runs a program until the test ends.
func (b *box) start(program, args string) {
	var log strings.Builder
	cmd := exec.CommandContext(b.t.Context(), program, strings.Fields(b.local(args))...)
	cmd.Env, cmd.Stderr = b.env, &log
	check(b.t, cmd.Start())
	b.t.Cleanup(func() {
		if cmd.Wait(); b.t.Failed() || strings.Contains(log.String(), "unknown environment variable") {
			b.t.Error(&log)
		}
	})
}

// await runs a program until it succeeds and prints want.
func (b *box) await(want, program string, args ...string) {
	b.t.Helper()
	ctx, cancel := context.WithTimeout(b.t.Context(), testTimeout)
	defer cancel()
	for {
		cmd := exec.CommandContext(ctx, program, args...)
		cmd.Env = b.env
		out, err := cmd.CombinedOutput()
		if err == nil && strings.Contains(string(out), want) {
			return
		}
		if <-time.After(200 * time.Millisecond); ctx.Err() != nil {
			b.t.Fatalf("%s: %v, want %q in\n%s", cmd, err, want, out)
		}
	}
}

// checkTLSPort fails the test unless a TLS server listens on addr.
func checkTLSPort(t *testing.T, addr string) {
	t.Helper()
	conn, err := tls.Dial("tcp", addr, &tls.Config{InsecureSkipVerify: true})
	check(t, err)
	conn.Close()
}

// TestChartFormsCluster starts the chart's pods as local processes, as the kubelet would.
func TestChartFormsCluster(t *testing.T) {
	objects := render(t, "{image: {repository: r}, kafka: {enabled: true}, settings: {segment_bytes: 1048576}}")
	bin, pod := build(t), objects["StatefulSet"].(*apps.StatefulSet).Spec.Template.Spec
	felixd, subnet := pod.Containers[0], fmt.Sprintf("127.%d.%d.1", 10+rand.N(200), rand.N(256))
	mounts := map[string]string{}
	for _, m := range felixd.VolumeMounts {
		mounts[m.Name] = m.MountPath + "/"
	}
	var b *box
	for _, n := range []string{"0", "1", "2"} {
		b = newBox(t, "0.0.0.0", subnet+n, "$(FELIX_NODE_ID).mq.shop.svc", subnet+n,
			"mq-0.mq.shop.svc", subnet+"0", "mq-1.mq.shop.svc", subnet+"1", "mq-2.mq.shop.svc", subnet+"2")
		for name, content := range objects["ConfigMap"].(*core.ConfigMap).Data {
			b.write(mounts[pod.Volumes[0].Name]+name, content, 0o644)
		}
		for name, content := range objects["Secret"].(*core.Secret).Data {
			b.write(mounts[pod.Volumes[1].Name]+name, string(content), os.FileMode(*pod.Volumes[1].Secret.DefaultMode))
		}
		fields := map[string]string{"metadata.name": "mq-" + n, "metadata.labels['" + core.LabelTopologyZone + "']": "z" + n}
		for _, v := range felixd.Env {
			if v.ValueFrom != nil {
				v.Value = fields[v.ValueFrom.FieldRef.FieldPath]
			}
			b.env = append(b.env, v.Name+"="+b.local(v.Value))
		}
		b.start(bin+"felixd", "--config /etc/felix/felix.yaml")
	}
	b.await("", bin+"felix", "cluster", "status", "--brokers", "3", "--wait", "1m")
	b.await("z1", bin+"felix", "cluster", "nodes", "ls")
	b.await("", bin+"felix", "pub", "orders", "hello")
	for _, n := range []string{"0", "1", "2"} {
		checkTLSPort(t, subnet+n+":9092")
	}
	b.await("", bin+"felixd", "reload")
	preStop := felixd.Lifecycle.PreStop.Exec.Command
	b.await("", bin+preStop[0], preStop[1:]...)
}

// TestCompose loads the file against the schema, and has a Prometheus with its configuration scrape its broker.
func TestCompose(t *testing.T) {
	options, err := cli.NewProjectOptions([]string{"../compose.yaml"},
		cli.WithEnv([]string{fmt.Sprintf("FELIX_ADMIN_KEY=%032x", rand.Uint64())}))
	check(t, err)
	project, err := options.LoadProject(t.Context())
	check(t, err)

	// The admin listener uses TLS only on non-loopback addresses.
	bin, port := build(t), 10000+rand.N(10000)
	admin, web := fmt.Sprint(":", port), fmt.Sprint("127.0.0.1:", port+1)
	kafka := fmt.Sprint(":", port+2)
	b := newBox(t, "felix:8080", "localhost"+admin, ":9092", kafka)
	for _, service := range project.Services {
		for _, use := range service.Configs {
			content := []byte(project.Configs[use.Source].Content)
			if file := project.Configs[use.Source].File; file != "" {
				content, err = os.ReadFile(file)
				check(t, err)
			}
			check(t, yaml.UnmarshalStrict(content, new(map[string]any)))
			b.write(use.Target, string(content), 0o644)
		}
	}
	felix := project.Services["felix"]
	secret := felix.Secrets[0]
	b.write("/run/secrets/"+secret.Source, project.Secrets[secret.Source].Content, os.FileMode(*secret.Mode))
	for _, volume := range felix.Volumes {
		check(t, os.MkdirAll(b.local(volume.Target), 0o755))
	}
	for name, value := range felix.Environment {
		b.env = append(b.env, name+"="+b.local(*value))
	}
	b.start(bin+"felixd", "--data /var/lib/felix/data --listen 127.0.0.1:0 --admin 0.0.0.0"+admin)
	b.await("", bin+felix.HealthCheck.Test[1], felix.HealthCheck.Test[2:]...)
	b.await("", bin+"felix", "pub", "orders", "hello")
	checkTLSPort(t, "localhost"+kafka)

	need(t, "prometheus")
	b.start("prometheus", "--config.file /etc/prometheus/prometheus.yml --storage.tsdb.path /var/prometheus "+
		"--web.listen-address "+web)
	b.await("=> 1", "promtool", "query", "instant", "http://"+web, `up{job="felix"}`)
}
