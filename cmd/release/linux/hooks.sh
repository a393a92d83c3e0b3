#!/bin/sh
# Each hook of the .deb and the .rpm is this file and a call of one function. Dpkg passes a word, rpm the number of
# versions that will be installed. Data and the user who owns it are never removed.
set -e

has_systemd() { [ -d /run/systemd/system ]; }

installed() {
  getent passwd felix >/dev/null ||
    useradd --system --user-group --no-create-home --home-dir /var/lib/felix --shell /usr/sbin/nologin felix
  if has_systemd; then
    systemctl daemon-reload
  fi
  case "$1:$2" in
  configure: | 1:) start ;;
  *)
    # An upgrade or downgrade restarts nothing, because it may run on all brokers of a cluster at once.
    echo "felix: 'systemctl restart felixd' runs this version; in a cluster, take one broker at a time"
    echo "felix: afterwards, 'felix cluster upgrade' shows whether there is an upgrade to finalize"
    ;;
  esac
}

start() {
  if command -v systemctl >/dev/null; then
    systemctl --quiet enable felixd.service || true # it may be masked
  fi
  has_systemd || return 0
  # All files count, so that the administrator's values win. In a container they cannot be set.
  /lib/systemd/systemd-sysctl --prefix /net/core/rmem_max --prefix /net/core/wmem_max || true
  if [ -x /usr/sbin/policy-rc.d ] && ! /usr/sbin/policy-rc.d felixd start; then
    return 0
  fi
  # A broker may wait for its peers. It keeps waiting after systemctl has timed out.
  timeout 15 systemctl start felixd.service || echo "felix: the broker is not ready; 'journalctl -u felixd' says why"
}

removing() {
  case $1 in
  remove | 0) if has_systemd; then systemctl stop felixd.service; fi ;;
  esac
}

removed() {
  case $1 in
  purge | 0) rm -f /etc/systemd/system/multi-user.target.wants/felixd.service ;;
  esac
  if has_systemd; then
    systemctl daemon-reload
  fi
}
