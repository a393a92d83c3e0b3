#!/bin/bash
# kubernetes-node.sh COMMAND... starts a Kubernetes cluster of one node, runs the command, and stops the cluster.
# It must be the first process of new PID, mount, network and UTS namespaces, so that it leaves nothing behind.
# The current directory receives all data and logs.
set -Eeuo pipefail
trap 'echo "FAIL in line $LINENO: $BASH_COMMAND"; tail -n 8 ./*.log' ERR
(($$ == 1))
node_ip=10.88.0.1
export HOME=$PWD KUBECONFIG=$PWD/kubeconfig CONTAINERD_NAMESPACE=k8s.io no_proxy='*' NO_PROXY='*'

# await COMMAND... tries for five minutes.
await() {
  local end=$((SECONDS + 300))
  while ((SECONDS < end)); do
    "$@" >/dev/null 2>&1 && return
    sleep 2
  done
  "$@"
}
export -f await

daemon() { "$@" >"$1.log" 2>&1 & }

isolate() {
  local dir setting
  echo "nameserver $node_ip" >resolv.conf
  for dir in /run /var/lib /var/log; do
    mkdir -p "root$dir"
    mount --bind "root$dir" $dir
  done
  # On some systems, resolv.conf is a link into /run.
  [[ -e /etc/resolv.conf ]] || install -D resolv.conf "$(readlink -m /etc/resolv.conf)"
  mount --bind resolv.conf /etc/resolv.conf
  # The kubelet would change the host's kernel settings, so it gets copies of them.
  for dir in /proc/sys/kernel /proc/sys/vm; do
    mount --bind -o ro $dir $dir
  done
  for setting in /proc/sys/{kernel/{panic,panic_on_oops,keys/root_max{keys,bytes}},vm/{overcommit_memory,panic_on_oom}}; do
    cat "$setting" >"root/${setting##*/}"
    mount --bind "root/${setting##*/}" "$setting"
  done
  hostname node
  ip link set lo up
  ip link add cni0 address 02:00:00:00:00:01 type bridge
  ip address add $node_ip/16 dev cni0
  ip link set cni0 up
}

start_control_plane() {
  local token
  token=$(openssl rand -hex 16)
  echo "$token,admin,admin,system:masters" >tokens.csv
  openssl genrsa -out accounts.key 2048
  cat >kubeconfig <<EOF
apiVersion: v1
kind: Config
clusters: [{name: test, cluster: {server: "https://$node_ip:6443", insecure-skip-tls-verify: true}}]
users: [{name: test, user: {token: "$token"}}]
contexts: [{name: test, context: {cluster: test, user: test}}]
current-context: test
EOF
  chmod 600 kubeconfig
  daemon etcd --unsafe-no-fsync
  daemon kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir certs --token-auth-file tokens.csv \
    --advertise-address $node_ip --service-cluster-ip-range 10.96.0.0/24 --service-account-issuer https://test \
    --service-account-key-file accounts.key --service-account-signing-key-file accounts.key \
    --kubelet-preferred-address-types InternalIP
  await kubectl get namespace default
  daemon kube-controller-manager --kubeconfig kubeconfig --leader-elect=false --flex-volume-plugin-dir plugins
  daemon kube-scheduler --kubeconfig kubeconfig --leader-elect=false
  cat >Corefile <<EOF
. {
  kubernetes cluster.local {
    kubeconfig $KUBECONFIG test
  }
  cache 5 # the name of a restarted pod resolves to its old address at first
}
EOF
  daemon coredns
  echo "search cluster.local" >>resolv.conf
}

# import_sandbox_image creates the image of the process that holds a pod's namespaces.
import_sandbox_image() {
  tar -C /bin -cf layer.tar busybox
  cat >config.json <<EOF
{"os": "linux", "architecture": "$(dpkg --print-architecture)", "config": {"Entrypoint": ["/busybox", "sleep", "1d"]},
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$(sha256sum layer.tar | cut -d ' ' -f 1)"]}}
EOF
  echo '[{"Config": "config.json", "RepoTags": ["sandbox:1"], "Layers": ["layer.tar"]}]' >manifest.json
  tar -c manifest.json config.json layer.tar | ctr images import -
}

start_node() {
  mkdir cni
  cat >cni/bridge.conf <<EOF
{"cniVersion": "0.4.0", "name": "test", "type": "bridge", "ipam": {"type": "host-local", "subnet": "10.88.0.0/16"}}
EOF
  cat >containerd.toml <<EOF
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "sandbox:1"
disable_apparmor = true
disable_cgroup = true # containers stay within the resource limits of the test
restrict_oom_score_adj = true
cni = {bin_dir = "/usr/lib/cni", conf_dir = "$PWD/cni"}
EOF
  daemon containerd --config containerd.toml
  await ctr version
  import_sandbox_image
  cat >kubelet.yaml <<EOF
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
cgroupsPerQOS: false
clusterDNS: [$node_ip]
clusterDomain: cluster.local
enforceNodeAllocatable: []
evictionHard: {nodefs.available: 100Mi}
failSwapOn: false
imageGCHighThresholdPercent: 100
makeIPTablesUtilChains: false
oomScoreAdj: 0
volumePluginDir: $PWD/plugins
EOF
  daemon kubelet --config kubelet.yaml --kubeconfig kubeconfig --node-ip $node_ip
  kubelet_pid=$!
  trap stop_node EXIT
  await kubectl wait --for condition=Ready node/node
}

# stop_node deletes the containers, because their cgroups would outlive the namespaces.
stop_node() {
  local runc=(runc --root /run/containerd/runc/k8s.io)
  kill "$kubelet_pid" || true
  "${runc[@]}" list --quiet | xargs -r -n 1 "${runc[@]}" delete --force || true
}

isolate
start_control_plane
start_node
kubectl get nodes -o wide
trap - ERR
"$@"
