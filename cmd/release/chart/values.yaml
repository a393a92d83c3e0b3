image:
  repository: "" # where you have pushed the image of the release
  tag: "" # empty: the version of the chart
  pullSecrets: []

# 1, or 3 to 64. Before you lower it, "felix cluster nodes rm" the brokers with the highest numbers.
# Afterwards delete their volume claims: a removed broker does not start again.
replicas: 3

# Kubernetes rejects an upgrade that changes these values. To grow a volume, edit its claim.
storage:
  size: 100Gi
  className: "" # empty: the default. Every ack waits for an fsync on this disk.

# There is no CPU limit, because throttling raises every latency percentile.
resources:
  requests: {cpu: "2", memory: 4Gi}
  limits: {memory: 4Gi}

# Keys of felix.yaml, as "felixd config example" prints them. A change restarts the brokers, one at a time.
settings: {}

# The listener for Kafka clients, on port 9092 with TLS. Each broker advertises the DNS name of its pod.
kafka:
  enabled: false

# The bucket for the continuous backup and tiered streams. It must exist, and no other cluster may use the prefix.
# If users log in with passwords, copy backup-key from the chart's Secret to a place outside the cluster, and set
# settings.backup_key_file to /run/secrets/felix/backup-key.
objectStore:
  url: "" # s3://BUCKET/PREFIX or azblob://CONTAINER/PREFIX?account=NAME
  # A Secret whose keys become environment variables: AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AZURE_STORAGE_KEY.
  # Empty: the brokers use the cloud identity of serviceAccountName, or that of their machine.
  credentialsSecret: ""

# An existing ServiceAccount. On AKS, its identity also needs azure.workload.identity/use: "true" in podLabels.
serviceAccountName: ""

# A Secret with cluster-secret, admin-key and optionally backup-key. Empty: the chart creates and keeps one.
# Argo CD and "helm template" cannot read the generated Secret back, so they need your own.
existingSecret: ""

# A Secret of type kubernetes.io/tls for *.RELEASE.NAMESPACE.svc. Empty: the cluster is its own certificate authority.
tlsSecret: ""

# Each broker runs on its own machine, and brokers are spread evenly over the zones.
# ScheduleAnyway also accepts machines without a zone, or too few of them.
spread: DoNotSchedule

nodeSelector: {}
tolerations: []
podAnnotations: {}
podLabels: {}
