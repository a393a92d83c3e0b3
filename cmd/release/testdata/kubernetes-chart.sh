#!/bin/bash
# kubernetes-chart.sh OLD NEW installs, upgrades and rolls back the chart, as docs/operations/install/containers.md describes. OLD and NEW
# are the directories of two releases, of which NEW has a higher cluster version. It runs under kubernetes-node.sh.
set -Eeuo pipefail
trap 'echo "FAIL in line $LINENO: $BASH_COMMAND"; diagnose' ERR
old=$1 new=$2 arch=$(dpkg --print-architecture)

diagnose() {
  kubectl get pods
  kubectl events | tail -n 20
  kubectl logs --prefix --tail 20 --selector app.kubernetes.io/name=felix
  cat publisher.log
}
stage() { echo "== ${SECONDS}s: $1"; }
in_pod() { kubectl exec felix-0 -- felix "$@"; }
client() { bin/felix --server felix-0.felix.default.svc:5000 --ca cert.pem --key-file ann.key "$@"; }
secret() { kubectl get secret felix -o 'jsonpath={.data}'; }
pod_ids() { kubectl get pods "$@" -o 'jsonpath={.items[*].metadata.uid}'; }
# are_gone IDS succeeds if no pod has an ID in a list from pod_ids.
are_gone() {
  local current
  current=$(pod_ids) && [[ ! $current =~ ${1// /|} ]]
}
# prints TEXT COMMAND... checks the output of a command, which may fail.
prints() {
  local output
  output=$("${@:2}" 2>&1 || true)
  [[ $output == *"$1"* ]] && return
  echo "'$1' is missing in: $output"
  return 1
}
version_of() { helm show chart "$1"/*-chart.tgz | sed -n 's/^appVersion: //p'; }
evict() {
  echo '{"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "'"$1"'"}}' |
    kubectl create --raw "/api/v1/namespaces/default/pods/$1/eviction" -f -
}

# await_release DIRECTORY waits until all brokers run a release.
await_release() {
  local n
  kubectl rollout status statefulset/felix --timeout 10m >/dev/null
  for n in 0 1 2; do
    prints "felixd $(version_of "$1")" kubectl exec felix-$n -- felixd version
  done
  in_pod cluster status --brokers 3 --wait 5m
}

upgrade() {
  helm upgrade felix "$new"/*-chart.tgz --reset-then-reuse-values >notes
  await_release "$new"
}

# numbers prints a line every 50 ms until the file "stop" exists.
numbers() {
  local n=0
  until [[ -e stop ]]; do
    echo $((++n))
    sleep 0.05
  done
}

# report_pauses counts the lines of its input, and prints the intervals between them that exceed a second.
report_pauses() {
  local count=0 now last=${EPOCHREALTIME/[.,]/}
  while read -r; do
    now=${EPOCHREALTIME/[.,]/}
    ((now - last < 1000000)) || echo "${SECONDS}s: no ack for $(((now - last) / 1000)) ms"
    ((count > 0)) || echo "${SECONDS}s: first ack"
    last=$now
    ((++count))
  done
  echo "$count lines of acks"
}

has_all_records() { client sub orders --from earliest --count "$(wc -l <sent)" -o raw | cmp - sent; }

ctr images import "$old"/*"$arch".image.tar
ctr images import "$new"/*"$arch".image.tar
tar --strip-components 1 -xf "$old"/*"$arch".tar.gz
kubectl label namespace default pod-security.kubernetes.io/enforce=restricted
for n in 0 1 2; do
  mkdir volume-$n
  kubectl create -f - <<EOF
apiVersion: v1
kind: PersistentVolume
metadata: {name: volume-$n}
spec:
  accessModes: [ReadWriteOnce]
  capacity: {storage: 100Gi}
  claimRef: {namespace: default, name: data-felix-$n}
  local: {path: $PWD/volume-$n}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/os, operator: Exists}]}]}}
EOF
done

stage "install with Helm $(helm version --short)"
helm install felix "$old"/*-chart.tgz --set image.repository=felix,spread=ScheduleAnyway \
  --set resources.requests.cpu=100m,resources.requests.memory=256Mi,settings.segment_bytes=1048576 >notes
await_release "$old"
first_secret=$(secret)
(umask 077 && in_pod key create ann --role admin >ann.key)
cp volume-0/data/tls/cert.pem .
in_pod stream create orders --shards 1
(numbers | tee sent | client pub orders --acks each | report_pauses) >publisher.log 2>&1 &
publisher=$!
await grep 'first ack' publisher.log
kubectl get statefulset felix --watch -o 'jsonpath={.status.readyReplicas}{"\n"}' >ready &
watcher=$!

stage "an upgrade does not finalize"
upgrade
prints 'felix cluster upgrade --finalize' cat notes
prints 'felix cluster upgrade --finalize' in_pod stream create next-version-a

stage "roll back"
helm rollback felix
await_release "$old"

stage "upgrade and finalize"
upgrade
in_pod cluster upgrade --finalize --yes
in_pod stream create next-version-a

stage "a rollback after the finalization stops at the first broker"
others=$(pod_ids felix-0 felix-1)
helm rollback felix
await prints 'install a newer release' kubectl describe pod felix-2
prints 'disruption budget' evict felix-1
helm rollback felix
await_release "$new"
[[ $(pod_ids felix-0 felix-1) == "$others" ]]

stage "no publish failed, and two brokers were always ready"
touch stop
wait $publisher
cat publisher.log
has_all_records
kill $watcher
[[ $(sort -u ready) == $'2\n3' ]]
[[ $(secret) == "$first_secret" ]]

stage "all pods restart at once"
# The wait of kubectl never ends if a pod is replaced just before kubectl starts to watch it.
deleted_ids=$(pod_ids)
kubectl delete pods --all --grace-period 1 --wait=false
await are_gone "$deleted_ids"
await kubectl wait --for condition=Ready pod/felix-{0,1,2}
await_release "$new"
has_all_records
stage PASS
