# One broker with Prometheus and Grafana, for this machine only. It needs Compose 2.23.1 or newer.
#
#   (umask 077; echo "FELIX_ADMIN_KEY=$(openssl rand -hex 32)" >.env)
#   docker compose up --wait
#   docker compose exec felix felix pub orders hello
#
# The console is at https://localhost:8080, alerts at http://localhost:9090, the dashboard at http://localhost:3000.
# Kafka clients on this machine connect to localhost:9092 with SASL_SSL; see docs/kafka.md.
name: felix

services:
  felix:
    image: felix:0.0.0-dev
    pull_policy: never # it comes from "docker load"; an image of that name in a registry is unrelated
    hostname: felix # the certificate is made for it
    environment:
      FELIX_ADMIN_KEY_FILE: /run/secrets/admin-key
      FELIX_AUTH_TOKEN_FILE: /run/secrets/admin-key
      FELIX_TLS_CERT_EXPORT: /run/felix/cert.pem
      FELIX_KAFKA_LISTEN: 0.0.0.0:9092
      FELIX_KAFKA_ADVERTISE: localhost:9092 # use felix:9092 for Kafka clients in other containers
    secrets:
      - {source: admin-key, uid: "65532", gid: "65532", mode: 0400}
    ports: ["127.0.0.1:5000:5000/tcp", "127.0.0.1:5000:5000/udp", "127.0.0.1:8080:8080", "127.0.0.1:9092:9092"]
    volumes: ["data:/var/lib/felix", "certificate:/run/felix"]
    healthcheck: {test: [CMD, felix, whoami], interval: 5s, start_period: 10m}
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    stop_grace_period: 40s
    restart: unless-stopped

  prometheus:
    image: prom/prometheus:v3.5.0
    depends_on:
      felix: {condition: service_healthy}
    configs:
      - {source: prometheus, target: /etc/prometheus/prometheus.yml}
      - {source: alerts, target: /etc/prometheus/alerts.yaml}
    secrets: # give a shared Prometheus its own key with only node.view
      - {source: admin-key, uid: "65534", gid: "65534", mode: 0400}
    ports: ["127.0.0.1:9090:9090"]
    volumes: ["prometheus:/prometheus", "certificate:/run/felix:ro"]
    restart: unless-stopped

  grafana:
    image: grafana/grafana:12.1.0
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_SECURITY_DISABLE_INITIAL_ADMIN_CREATION: "true"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/dashboards/felix.json
    configs:
      - {source: datasources, target: /etc/grafana/provisioning/datasources/felix.yaml}
      - {source: dashboards, target: /etc/grafana/provisioning/dashboards/felix.yaml}
      - {source: dashboard, target: /etc/grafana/dashboards/felix.json}
    ports: ["127.0.0.1:3000:3000"]
    restart: unless-stopped

volumes: {data: {}, certificate: {}, prometheus: {}}

secrets:
  admin-key: {environment: FELIX_ADMIN_KEY}

configs:
  alerts: {file: monitoring/alerts.yaml}
  dashboard: {file: monitoring/dashboard.json}
  prometheus:
    content: |
      global: {scrape_interval: 5s, evaluation_interval: 5s}
      rule_files: [/etc/prometheus/alerts.yaml]
      scrape_configs:
        - job_name: felix
          scheme: https
          tls_config: {ca_file: /run/felix/cert.pem}
          authorization: {credentials_file: /run/secrets/admin-key}
          static_configs: [{targets: ["felix:8080"]}]
  datasources:
    content: |
      apiVersion: 1
      datasources:
        - name: Prometheus
          uid: prometheus
          type: prometheus
          access: proxy
          url: http://prometheus:9090
          isDefault: true
  dashboards:
    content: |
      apiVersion: 1
      providers: [{name: felix, type: file, options: {path: /etc/grafana/dashboards}}]
