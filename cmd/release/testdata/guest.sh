#!/bin/bash
# guest.sh STAGE runs as root inside the machines of machine_test.go. Its last word is PASS if every line succeeds.
set -Eeu
export HOME=/root SYSTEMD_PAGER=
trap 'echo "FAIL in line $LINENO: $BASH_COMMAND"; journalctl -b -n 60 -o cat -u "felix*"' ERR
cd /

# await COMMAND... tries for three minutes.
await() {
  local end=$((SECONDS + 180))
  while ((SECONDS < end)); do
    "$@" >/dev/null 2>&1 && return
    sleep 1
  done
  "$@"
}
property() { systemctl show felixd --value --property "$1"; }
is() { [[ $(property "$1") == "$2" ]]; }
logged() { journalctl -b -o cat -u felixd -u felix-disk | grep -m 1 -- "$1"; }
has_records() { [[ $(timeout 60 felix sub orders --from earliest --count "$1" -o raw) == "$(seq "$1")" ]]; }

# survives SIGNAL waits until systemd has started another broker.
survives() {
  local restarts=$(($(property NRestarts) + 1))
  systemctl kill --signal "$1" felixd
  await is NRestarts $restarts
  await is ActiveState active
}

package() {
  local pid TIMEFORMAT='from dpkg --install to the first acknowledged record: %R s'
  time { dpkg --install /opt/*.deb && felix pub orders 1; }
  runuser -u felix felix pub orders 2
  felix stream ls | grep orders
  for command in 'pub orders 3 --transport tcp' 'pub orders 3 --transport quic' 'stream ls'; do
    # shellcheck disable=SC2086 # the command has several words
    { runuser -u nobody -- felix $command 2>&1 || true; } | grep 'runs as user 65534'
  done
  felix top --once
  felixd reload
  systemd-analyze security --threshold 20 felixd >/tmp/exposure
  tail -n 1 /tmp/exposure

  echo "== started twice"
  pid=$(property MainPID)
  systemctl start felixd
  felixd --config /etc/felix/felix.yaml 2>&1 | grep 'already in use'
  felixd --config /etc/felix/felix.yaml --listen 127.0.0.1:0 --admin off 2>&1 | grep "another broker (pid $pid)"
  felix pub orders 3

  echo "== reloaded, with a broken file and a good one"
  echo 'retention_secnds: 86400' >>/etc/felix/felix.yaml
  systemctl reload felixd 2>&1 | grep failed
  felixd config check 2>&1 | grep retention_secnds
  sed -i s/secnds/seconds/ /etc/felix/felix.yaml
  systemctl reload felixd
  await logged 'is reloaded.*retention_seconds'

  echo "== upgraded: no restart, and the settings stay"
  dpkg --install /opt/*.deb
  needrestart -l -r a 2>&1 | grep -A 5 deferred | grep felixd.service
  grep retention_seconds /etc/felix/felix.yaml
  is MainPID "$pid"

  echo "== killed, and frozen"
  mkdir /run/systemd/system/felixd.service.d
  printf '[Service]\nWatchdogSec=5\n' >/run/systemd/system/felixd.service.d/test.conf
  systemctl daemon-reload
  survives KILL
  survives STOP
  await logged 'Watchdog timeout'
  has_records 3

  echo "== too old for its data: no restart, and the status says why"
  systemctl stop felixd
  echo '750c27a0 {"required_version":9999}' >/var/lib/felix/data/meta/version
  systemctl start felixd 2>&1 | grep failed
  is SubState failed
  property StatusText | grep 'install a newer release'
  rm /var/lib/felix/data/meta/version
  systemctl start felixd

  echo "== purged: the records stay"
  dpkg --purge felix
  is ActiveState inactive
  dpkg --install /opt/*.deb
  has_records 3
}

# start_peers runs the other two brokers of the cluster, on the root disk.
start_peers() {
  local n
  for n in 6 7; do
    systemd-run --quiet --unit peer-$n --setenv XDG_CONFIG_HOME=/srv felixd --config /etc/felix/felix.yaml \
      --listen 127.0.0.1:${n}000 --admin off --data /srv/$n --node-name peer-$n --zone z$n \
      --tls-cert-export /srv/$n.pem --segment-bytes 1MiB
  done
  await is ActiveState active
  felix cluster status --brokers 3 --wait 5m
}
with_key() { FELIX_AUTH_TOKEN_FILE=/root/key "$@"; }

first_boot() {
  grep '"errors": \[\]' /run/cloud-init/result.json
  await logged 'cluster: waiting'
  is ActiveState activating
  logged "holds somebody's data"
  grep raid0 /proc/mdstat
  findmnt --noheadings /var/lib/felix | grep 'md.*xfs.*noatime'
  grep 16777216 /proc/sys/net/core/rmem_max
  start_peers
  felix cluster nodes ls | grep 'felix-0.*west-1'
  felix key create ann --role admin --out /root/key
  seq 100 | with_key felix pub orders

  echo "== killed, and back with io_uring"
  echo 'storage_backend: io_uring' >>/etc/felix/felix.yaml
  survives KILL
  await with_key has_records 100
  readlink "/proc/$(property MainPID)/fd/"* | grep -m 1 io_uring
  sha256sum /var/lib/felix/data/meta/node-key >/root/identity
}

second_boot() {
  start_peers
  sha256sum --check /root/identity
  test ! -e /etc/felix/disk-lost
  seq 101 200 | with_key felix pub orders
  with_key has_records 200
  is NRestarts 0
  # The next boot is that of a broker without peers at first, with little time to start.
  sed -i 's/^cluster_peers/#&/' /etc/felix/felix.yaml
  mkdir /etc/systemd/system/felixd.service.d
  printf '[Service]\nTimeoutStartSec=20\n' >/etc/systemd/system/felixd.service.d/test.conf
}

moved() {
  local pid
  await logged 'does not belong to a cluster, and must_join is set'
  logged 'come back empty'
  logged 'does not belong to a cluster'

  echo "== with peers it waits for them, beyond TimeoutStartSec"
  sed -i 's/^#cluster_peers/cluster_peers/' /etc/felix/felix.yaml
  await logged 'no broker in cluster_peers belongs to a cluster'
  pid=$(property MainPID)
  sleep 25
  is ActiveState activating
  start_peers
  is MainPID "$pid"
  with_key has_records 200
  felix cluster nodes ls
}

"$1"
echo PASS
