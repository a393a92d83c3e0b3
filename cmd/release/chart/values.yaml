image:
  repository: "" # where you have pushed the image of the release
  tag: "" # empty: the version of the chart
  pullSecrets: []

# 1, or 3 to 64. Before you lower it, "felix cluster remove" the brokers with the highest numbers.
# Afterwards delete their volume claims: a broker that was removed does not start again.
replicas: 3

storage:
  size: 100Gi
  className: "" # empty: the default. An ack waits for this disk.

# There is no limit of CPU, since throttling shows in every percentile.
resources:
  requests: {cpu: "2", memory: 4Gi}
  limits: {memory: 4Gi}

# Keys of felix.yaml, as "felixd config example" prints them. A change restarts the brokers, one at a time.
settings: {}

# A Secret with cluster-secret and admin-key. Empty: the chart makes one, and keeps it.
# Argo CD and "helm template" cannot read that one back, and need one of yours.
existingSecret: ""

# A Secret of type kubernetes.io/tls for *.RELEASE.NAMESPACE.svc. Empty: the cluster is its own authority.
tlsSecret: ""

# Each broker gets a machine of its own, and zones get equal shares.
# ScheduleAnyway also accepts machines without a zone, or too few of them.
spread: DoNotSchedule

nodeSelector: {}
tolerations: []
podAnnotations: {}
