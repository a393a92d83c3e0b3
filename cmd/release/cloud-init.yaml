## template: jinja
#cloud-config
# A storage VM for felix 0.0.0-dev, on Debian or Ubuntu. Fill in the five values, and give all VMs the same file.

# Where the .deb of this release can be fetched.
{% set url = "https://example.org/felix" %}
# The host names of the VMs, each with :5100. Empty for a standalone broker.
{% set peers = "felix-0:5100,felix-1:5100,felix-2:5100" %}
# The output of "openssl rand -hex 32". Anyone who can read this file, including every process on the VM, can join the cluster.
{% set secret = "" %}
# The local disks, as "lsblk -o NAME,MODEL" shows them: a regular expression. The default matches Azure, AWS and Google.
{% set model = "^(Microsoft NVMe Direct Disk.*|Amazon EC2 NVMe Instance Storage|nvme_card[0-9]*)$" %}
# The bucket for the continuous backup and tiered streams: s3://BUCKET/PREFIX or azblob://CONTAINER/PREFIX?account=NAME.
# The brokers use the VM's role or managed identity. Empty for none, in which case the local disks hold the only data.
{% set object_store = "" %}

packages: [curl, mdadm, xfsprogs]

write_files:
  - path: /etc/felix/felix.yaml
    content: |
      listen: 0.0.0.0:5000
      admin: 0.0.0.0:8080
      # Uncomment the next line to serve Kafka clients.
      #kafka_listen: 0.0.0.0:9092
      data: /var/lib/felix/data
      tls_cert_export: /run/felix/cert.pem
      advertise: {{ v1.local_hostname }}
      node_name: {{ v1.local_hostname }}
{# On Azure, what cloud-init calls the zone is the fault domain within one. #}
{% set zone = (v1.cloud_name == "azure" and ds.meta_data.imds.compute.zone) or v1.availability_zone %}
{% if zone %}
      zone: "{{ zone }}"
{% endif %}
{% if object_store %}
      object_store: "{{ object_store }}"
      # Users with passwords need a key for the backup, which must be the same on all VMs.
      #backup_key_file: /etc/felix/backup.key
{% endif %}
{% if peers %}
      cluster_peers: {{ peers }}
      cluster_secret_file: /etc/felix/cluster-secret
{% endif %}
  - path: /etc/felix/cluster-secret
    permissions: "0640"
    content: "{{ secret }}"
  - path: /etc/felix/disk.conf
    content: |
      MODEL='{{ model }}'
  - path: /etc/udev/rules.d/60-felix.rules
    content: |
      # An ack waits for a sync, which should not queue in an I/O scheduler.
      ACTION=="add|change", KERNEL=="nvme*", ENV{DEVTYPE}=="disk", ATTR{queue/scheduler}="none"
  - path: /var/cache/felix/SHA256SUMS
    content: |
      @CHECKSUMS@

runcmd:
  - |
    set -e
    udevadm control --reload
    udevadm trigger --subsystem-match block --sysname-match 'nvme*'
    # The package starts the broker, which has to be able to read the secret by then.
    getent passwd felix || useradd --system --user-group --home-dir /var/lib/felix --shell /usr/sbin/nologin felix
    chgrp felix /etc/felix/cluster-secret
    cd /var/cache/felix
    deb=felix-0.0.0-dev-$(dpkg --print-architecture).deb
    curl --fail --silent --show-error --location --retry 10 --output "$deb" "{{ url }}/$deb"
    sha256sum --check --ignore-missing SHA256SUMS
    apt-get --yes -o DPkg::Lock::Timeout=600 -o DPkg::Options::=--force-confold install "./$deb"
