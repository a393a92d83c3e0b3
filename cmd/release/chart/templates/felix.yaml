{{- $name := .Release.Name }}
{{- $domain := printf "%s.%s.svc" $name .Release.Namespace }}
{{- $labels := dict "app.kubernetes.io/name" "felix" "app.kubernetes.io/instance" $name | toJson }}
{{- $image := required "image.repository is empty; say where you have pushed the image" .Values.image.repository }}
{{- $replicas := int .Values.replicas }}
{{- if or (lt $replicas 1) (eq $replicas 2) (gt $replicas 64) }}
  {{- fail (printf "replicas is %v; give 1, or 3 to 64" .Values.replicas) }}
{{- end }}

{{- /* The first three found the cluster and the others join it, so more replicas restart nobody. */}}
{{- $peers := list }}
{{- range until (int (min $replicas 3)) }}
  {{- $peers = append $peers (printf "%s-%d.%s:5100" $name . $domain) }}
{{- end }}
{{- $settings := dict "listen" "0.0.0.0:5000" "admin" "0.0.0.0:8080" "data" "/var/lib/felix/data"
  "cluster_peers" $peers "cluster_secret_file" "/run/secrets/felix/cluster-secret"
  "admin_key_file" "/run/secrets/felix/admin-key" }}
{{- if .Values.tlsSecret }}
  {{- $settings = merge $settings (dict "tls_cert" "/run/secrets/tls/tls.crt" "tls_key" "/run/secrets/tls/tls.key") }}
{{- end }}
{{- if .Values.kafka.enabled }}
  {{- $settings = set $settings "kafka_listen" "0.0.0.0:9092" }}
{{- end }}
{{- with .Values.objectStore.url }}
  {{- $settings = set $settings "object_store" . }}
{{- end }}
{{- if or (hasKey .Values.settings "kafka_listen") (hasKey .Values.settings "kafka_advertise") }}
  {{- fail "the chart sets kafka_listen and kafka_advertise; leave them out and set kafka.enabled" }}
{{- end }}
{{- range $key, $value := .Values.settings }}
  {{- if hasKey $settings $key }}{{ fail (printf "settings.%s is set by the chart; leave it out" $key) }}{{ end }}
  {{- $settings = set $settings $key $value }}
{{- end }}
{{- $drain := dig "shutdown_drain_timeout_ms" 25000 $settings }}
{{- if lt (int $drain) 1 }}
  {{- fail (printf "settings.shutdown_drain_timeout_ms is %v; give a number of milliseconds" $drain) }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata: {name: {{ $name }}, labels: {{ $labels }}}
data:
  felix.yaml: | {{- toYaml $settings | nindent 4 }}
{{- if not .Values.existingSecret }}
{{- $kept := lookup "v1" "Secret" .Release.Namespace $name }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
  annotations: {helm.sh/resource-policy: keep} # because the volumes are kept too
data:
  {{- range list "cluster-secret" "admin-key" "backup-key" }}
  {{ . }}: {{ dig "data" . (randAlphaNum 64 | b64enc) $kept | quote }}
  {{- end }}
{{- end }}
---
apiVersion: v1
kind: Service
metadata: {name: {{ $name }}, labels: {{ $labels }}}
spec:
  clusterIP: None # clients dial the leaders themselves
  publishNotReadyAddresses: true # no broker is ready before it has found the others
  selector: {{ $labels }}
  ports:
    - {name: tcp, port: 5000}
    - {name: quic, port: 5000, protocol: UDP}
    - {name: peer, port: 5100}
    - {name: admin, port: 8080, appProtocol: https}
    {{- if .Values.kafka.enabled }}
    - {name: kafka, port: 9092}
    {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: {{ $name }}, labels: {{ $labels }}}
spec:
  maxUnavailable: 1 # a lane has three replicas, however many brokers there are
  selector: {matchLabels: {{ $labels }}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: {{ $name }}, labels: {{ $labels }}}
spec:
  replicas: {{ $replicas }}
  serviceName: {{ $name }}
  selector: {matchLabels: {{ $labels }}}
  podManagementPolicy: Parallel # brokers start side by side, since each waits for the others
  updateStrategy: {type: RollingUpdate} # and are replaced one at a time
  minReadySeconds: 10
  template:
    metadata:
      labels: {{ merge (fromJson $labels) .Values.podLabels | toJson }}
      annotations: {{ merge (dict "felix/settings" (toJson $settings | sha256sum)) .Values.podAnnotations | toJson }}
    spec:
      {{- with .Values.serviceAccountName }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      automountServiceAccountToken: false
      enableServiceLinks: false # they would add FELIX_ variables that are not settings
      # The wait of preStop, the drain, and 15 s to close the log.
      terminationGracePeriodSeconds: {{ add 300 (div (int $drain) 1000) 15 }}
      imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: {{ .Values.spread }}
          labelSelector: {matchLabels: {{ $labels }}}
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          {{- if eq .Values.spread "DoNotSchedule" }}
          minDomains: 64 # with fewer machines than this, none gets a second broker
          {{- end }}
          whenUnsatisfiable: {{ .Values.spread }}
          labelSelector: {matchLabels: {{ $labels }}}
      containers:
        - name: felixd
          image: {{ $image }}:{{ .Values.image.tag | default .Chart.AppVersion }}
          {{- with .Values.objectStore.credentialsSecret }}
          envFrom: [{secretRef: {name: {{ quote . }}}}]
          {{- end }}
          env:
            - {name: FELIX_NODE_ID, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - name: FELIX_NODE_ZONE # Kubernetes copies this label from the machine since 1.35; before, it is empty
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            - {name: FELIX_CLIENT_ADVERTISE_ADDR, value: "$(FELIX_NODE_ID).{{ $domain }}"}
            {{- if .Values.kafka.enabled }}
            - {name: FELIX_KAFKA_ADVERTISE, value: "$(FELIX_NODE_ID).{{ $domain }}:9092"}
            {{- end }}
            # For the felix command in the pod.
            - {name: FELIX_ADMIN, value: /var/lib/felix/data/admin.sock}
            - {name: FELIX_AUTH_TOKEN_FILE, value: /run/secrets/felix/admin-key}
            {{- if .Values.tlsSecret }}
            - {name: FELIX_SERVER, value: "$(FELIX_CLIENT_ADVERTISE_ADDR):5000"}
            - {name: FELIX_CA_FILE, value: /run/secrets/tls/tls.crt}
            {{- end }}
          ports:
            - {name: tcp, containerPort: 5000}
            - {name: quic, containerPort: 5000, protocol: UDP}
            - {name: peer, containerPort: 5100}
            - {name: admin, containerPort: 8080}
            {{- if .Values.kafka.enabled }}
            - {name: kafka, containerPort: 9092}
            {{- end }}
          startupProbe: # /live succeeds while a broker recovers or waits for the others, however long that takes
            httpGet: {path: /live, port: admin, scheme: HTTPS}
            periodSeconds: 2
            failureThreshold: 60
          livenessProbe:
            httpGet: {path: /live, port: admin, scheme: HTTPS}
            timeoutSeconds: 5
            terminationGracePeriodSeconds: 10 # a hung broker cannot transfer leadership
          readinessProbe:
            # A rollout and the disruption budget wait for this probe. The Service ignores it.
            httpGet: {path: "/ready?in_sync=true", port: admin, scheme: HTTPS}
            periodSeconds: 2
            timeoutSeconds: 2
          lifecycle:
            # A rollout does not wait for unready pods with lower numbers. Keep serving until all replicas
            # are in sync; the SIGTERM that follows transfers leadership. On a broker that is still
            # starting, the command fails at once, and the SIGTERM stops the recovery.
            preStop: {exec: {command: [felix, cluster, status, --wait, 5m, --fail-fast]}}
          terminationMessagePolicy: FallbackToLogsOnError # "kubectl describe pod" shows why a start failed
          resources: {{ toJson .Values.resources }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/felix}
            - {name: settings, mountPath: /etc/felix}
            - {name: secrets, mountPath: /run/secrets/felix}
            {{- if .Values.tlsSecret }}
            - {name: tls, mountPath: /run/secrets/tls}
            {{- end }}
      volumes:
        - {name: settings, configMap: {name: {{ $name }}}}
        - {name: secrets, secret: {secretName: {{ .Values.existingSecret | default $name }}, defaultMode: 0440}}
        {{- with .Values.tlsSecret }}
        - {name: tls, secret: {secretName: {{ . }}, defaultMode: 0440}}
        {{- end }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: {{ .Values.storage.size }}}}
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
