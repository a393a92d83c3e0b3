# One broker with the schema registry Karapace and the web UI Kafdrop, for local development.
# It needs Compose 2.23.1 or newer. schemas.md has the instructions, and says what has been tested.
name: felix-schemas

# A broker advertises a single Kafka address. The other services share the broker's network namespace, so that
# localhost:9092 is correct both for them and for clients on the host.
x-beside-felix: &beside-felix
  network_mode: service:felix
  depends_on:
    felix: {condition: service_healthy, restart: true}
  volumes: ["certificate:/run/felix:ro"]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

services:
  felix:
    image: felix:${FELIX_VERSION:?set it to the tag of the loaded image}
    pull_policy: never # it comes from "docker load"; an image of that name in a registry is unrelated
    hostname: felix # a new host name would cause a new certificate
    environment:
      FELIX_ADMIN_KEY_FILE: /run/secrets/admin-key
      FELIX_AUTH_TOKEN_FILE: /run/secrets/admin-key
      FELIX_TLS_CERT_EXPORT: /run/felix/cert.pem
      FELIX_KAFKA_LISTEN: 0.0.0.0:9092
      FELIX_KAFKA_ADVERTISE: localhost:9092
    secrets:
      - {source: admin-key, uid: "65532", gid: "65532", mode: 0400}
    ports: # Karapace and Kafdrop require no login, so keep their ports on 127.0.0.1.
      - 127.0.0.1:9092:9092 # Kafka
      - 127.0.0.1:8081:8081 # Karapace
      - 127.0.0.1:9000:9000 # Kafdrop
    volumes: ["data:/var/lib/felix", "certificate:/run/felix"]
    healthcheck: {test: [CMD, felix, whoami], interval: 5s, start_period: 10m}
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    stop_grace_period: 40s

  karapace:
    <<: *beside-felix
    image: ghcr.io/aiven-open/karapace:6.2.0
    entrypoint: [python3, -m, karapace]
    environment:
      KARAPACE_KARAPACE_REGISTRY: "true"
      KARAPACE_HOST: 0.0.0.0
      KARAPACE_PORT: "8081"
      KARAPACE_ADVERTISED_HOSTNAME: localhost
      KARAPACE_ADVERTISED_PORT: "8081" # without it, Karapace forwards writes to itself while it starts
      KARAPACE_ADVERTISED_PROTOCOL: http # the image's health check needs it
      KARAPACE_LOG_LEVEL: WARNING
      KARAPACE_BOOTSTRAP_URI: localhost:9092
      KARAPACE_SECURITY_PROTOCOL: SASL_SSL
      KARAPACE_SSL_CAFILE: /run/felix/cert.pem
      KARAPACE_SASL_MECHANISM: PLAIN
      KARAPACE_SASL_PLAIN_USERNAME: default/default
      KARAPACE_SASL_PLAIN_PASSWORD: ${FELIX_ADMIN_KEY:?generate it as schemas.md shows}

  kafdrop:
    <<: *beside-felix
    image: obsidiandynamics/kafdrop:4.2.0
    environment:
      SERVER_ADDRESS: 0.0.0.0
      SERVER_PORT: "9000"
      KAFKA_BROKERCONNECT: localhost:9092
      KAFKA_PROPERTIES_FILE: /etc/kafka.properties
      SCHEMAREGISTRY_CONNECT: http://localhost:8081
      MESSAGE_FORMAT: AVRO
      MESSAGE_KEYFORMAT: DEFAULT
      TOPIC_CREATEENABLED: "false"
      TOPIC_DELETEENABLED: "false"
      CORS_ENABLED: "false" # by default, Kafdrop lets scripts of any website read records
      MANAGEMENT_SERVER_PORT: "-1" # disables Spring's diagnostic endpoints
    configs:
      - {source: kafdrop, target: /etc/kafka.properties}

volumes: {data: {}, certificate: {}}

secrets:
  admin-key: {environment: FELIX_ADMIN_KEY}

configs:
  kafdrop:
    content: |
      security.protocol=SASL_SSL
      sasl.mechanism=PLAIN
      sasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule required \
        username="default/default" password="${FELIX_ADMIN_KEY}";
      ssl.truststore.type=PEM
      ssl.truststore.location=/run/felix/cert.pem
