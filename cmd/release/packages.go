package main

import (
	"bytes"
	"encoding/pem"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"

	"github.com/google/go-containerregistry/pkg/name"
	v1 "github.com/google/go-containerregistry/pkg/v1"
	"github.com/google/go-containerregistry/pkg/v1/empty"
	"github.com/google/go-containerregistry/pkg/v1/mutate"
	"github.com/google/go-containerregistry/pkg/v1/tarball"
	"github.com/goreleaser/nfpm/v2"
	_ "github.com/goreleaser/nfpm/v2/deb" // registers the format
	"github.com/goreleaser/nfpm/v2/files"
	_ "github.com/goreleaser/nfpm/v2/rpm" // registers the format
	"golang.org/x/crypto/x509roots/fallback/bundle"
)

const (
	configFilePath  = "etc/felix/felix.yaml"
	needrestartPath = "etc/needrestart/conf.d/felix.conf"
	// imageUserID is the user and group ID of the image. It is numeric so that Kubernetes can
	// verify that it is not root.
	imageUserID = 65532
)

// packageConfigYAML is the configuration file of the packages. It omits the defaults, because dpkg
// prompts the administrator on every upgrade that changes the file.
const packageConfigYAML = `# Settings of felixd. "felixd config example" prints all of them.
# After a change "sudo felixd reload" reports which settings were applied and which need a restart.

# With 0.0.0.0:5000 other machines can connect, and clients need keys: "sudo felix key create --help".
listen: 127.0.0.1:5000
data: /var/lib/felix/data

# Local users read the certificate from this file. Remove this line if you set tls_cert.
tls_cert_export: /run/felix/cert.pem

# Uncomment this line to serve Kafka clients. With 0.0.0.0:9092 other machines can connect.
#kafka_listen: 127.0.0.1:9092
`

const imageConfigYAML = `listen: 0.0.0.0:5000
admin: 0.0.0.0:8080
data: /var/lib/felix/data
`

const sysctlConfig = `# With the kernel's default of 208 KiB a burst of QUIC packets overflows the socket.
net.core.rmem_max = 16777216
net.core.wmem_max = 16777216
`

// needrestartConfig exempts the broker from needrestart, which Ubuntu runs after every upgrade to
// restart the services whose executables were replaced.
const needrestartConfig = `# Automatic restarts could stop all brokers of a cluster at once. Restart them one at a time.
$nrconf{override_rc}{qr(^felixd\.service$)} = 0;
`

// buildLinuxPackage builds a package in the format "deb" or "rpm". usr holds the files below /usr,
// and sources holds the files of this directory.
func (r *release) buildLinuxPackage(format, arch string, usr, sources fileTree) ([]byte, error) {
	root := fileTree{
		configFilePath:                   []byte(packageConfigYAML),
		needrestartPath:                  []byte(needrestartConfig),
		"usr/lib/sysctl.d/60-felix.conf": []byte(sysctlConfig),
		"usr/sbin/felix-disk":            sources["linux/felix-disk"],
	}
	for _, unit := range []string{"felixd.service", "felix-disk.service"} {
		root["usr/lib/systemd/system/"+unit] = sources["linux/"+unit]
	}
	maps.Copy(root, usr.replacePathPrefix("", "usr/"))
	if format == "deb" { // Debian's zsh uses a different directory
		const usual, debian = "usr/share/zsh/site-functions/", "usr/share/zsh/vendor-completions/"
		for file, content := range root.replacePathPrefix(usual, "") {
			delete(root, usual+file)
			root[debian+file] = content
		}
	}

	dir, err := os.MkdirTemp("", "felix-package-") // nfpm reads its input from disk
	if err != nil {
		return nil, err
	}
	defer os.RemoveAll(dir)
	info := &nfpm.Info{
		Name: "felix", Version: r.version, Arch: arch, MTime: r.commitTime, Section: "net", Priority: "optional",
		Maintainer: packageMaintainer, License: projectLicense,
		Description: "message broker with streams, queues and caches\n" +
			"The broker felixd, its systemd unit, and the command line tool felix.",
	}
	info.RPM.BuildHost = "localhost"
	info.Depends = []string{map[string]string{"deb": "passwd", "rpm": "/usr/sbin/useradd"}[format]}
	info.Suggests = []string{"mdadm", "xfsprogs"}
	for _, file := range root.names() {
		content := &files.Content{
			Source: filepath.Join(dir, file), Destination: "/" + file,
			FileInfo: &files.ContentFileInfo{Mode: fileModeOf(file), MTime: r.commitTime},
		}
		if file == configFilePath || file == needrestartPath {
			content.Type = files.TypeConfigNoReplace
		}
		info.Contents = append(info.Contents, content)
	}
	hook := func(function string) string {
		root[function] = fmt.Appendf(nil, "%s\n%s \"$@\"\n", sources["linux/hooks.sh"], function)
		return filepath.Join(dir, function)
	}
	info.Scripts = nfpm.Scripts{PostInstall: hook("installed"), PreRemove: hook("removing"), PostRemove: hook("removed")}
	if err := root.save(dir); err != nil {
		return nil, err
	}
	packager, err := nfpm.Get(format)
	if err != nil {
		return nil, err
	}
	var packed bytes.Buffer
	err = packager.Package(nfpm.WithDefaults(info), &packed)
	return packed.Bytes(), err
}

// buildImage builds a single-layer container image in the format that "docker load" and "podman
// load" read. The image has no shell.
func (r *release) buildImage(arch string, program, notices []byte) ([]byte, error) {
	root := fileTree{
		configFilePath:                      []byte(imageConfigYAML),
		"etc/passwd":                        fmt.Appendf(nil, "felix:x:%d:%[1]d::/var/lib/felix:\n", imageUserID),
		"etc/ssl/certs/ca-certificates.crt": rootCertificatesPEM(),
		"usr/" + noticesFile:                notices,
		"usr/bin/felix":                     program,
		"usr/bin/felixd":                    program,
	}
	content, err := root.tarGz(r.commitTime, "var/lib/felix", "run/felix", "tmp")
	if err != nil {
		return nil, err
	}
	layer, err := tarball.LayerFromOpener(func() (io.ReadCloser, error) {
		return io.NopCloser(bytes.NewReader(content)), nil
	})
	if err != nil {
		return nil, err
	}
	labels := map[string]string{"org.opencontainers.image.version": r.version}
	if projectLicense != "" {
		labels["org.opencontainers.image.licenses"] = projectLicense
	}
	image, err := mutate.ConfigFile(empty.Image, &v1.ConfigFile{
		OS: "linux", Architecture: arch, Created: v1.Time{Time: r.commitTime}, RootFS: v1.RootFS{Type: "layers"},
		Config: v1.Config{
			Entrypoint: []string{"/usr/bin/felixd"},
			WorkingDir: "/var/lib/felix", // writable, for support bundles and tokens
			User:       fmt.Sprintf("%d:%[1]d", imageUserID),
			// felixd writes its local context file below HOME, so HOME must be the writable volume.
			Env:          []string{"PATH=/usr/bin", "HOME=/var/lib/felix", "FELIX_BROKER_CONFIG=/" + configFilePath},
			Volumes:      map[string]struct{}{"/var/lib/felix": {}},
			ExposedPorts: map[string]struct{}{"5000/tcp": {}, "5000/udp": {}, "8080/tcp": {}, "9092/tcp": {}},
			Labels:       labels,
		},
	})
	if err != nil {
		return nil, err
	}
	image, err = mutate.AppendLayers(image, layer)
	if err != nil {
		return nil, err
	}
	tag, err := name.NewTag("felix:" + r.version)
	if err != nil {
		return nil, err
	}
	var packed bytes.Buffer
	err = tarball.Write(tag, image, &packed)
	return packed.Bytes(), err
}

// rootCertificatesPEM returns Mozilla's root certificates as PEM. The broker needs them to verify
// identity providers. Roots that are trusted only up to a date are omitted, because PEM cannot
// express that constraint.
func rootCertificatesPEM() (text []byte) {
	for root := range bundle.Roots() {
		if root.Constraint == nil {
			text = append(text, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: root.Certificate})...)
		}
	}
	return text
}
