import static java.nio.charset.StandardCharsets.UTF_8;

import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.time.Duration;
import java.util.ArrayList;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Properties;
import java.util.concurrent.Future;
import java.util.stream.IntStream;
import java.util.stream.Stream;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.AlterConfigOp;
import org.apache.kafka.clients.admin.ConfigEntry;
import org.apache.kafka.clients.admin.NewPartitions;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.KafkaShareConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.clients.producer.RecordMetadata;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** The driver of Apache Kafka's Java client. ../protocol.go defines the protocol. */
public class Driver {
    static final String RETENTION = "retention.ms";
    static final Duration POLL = Duration.ofMillis(50);

    record Header(String key, String value) {}

    record Entry(int partition, long offset, long timestampMs, String key, String value, List<Header> headers) {}

    record Command(
            String op, String brokers, String caFile, String mechanism, String user, String password,
            Map<String, String> extensions,
            String topic, int partitions, String retentionMs, String codec, List<Entry> records,
            String group, String protocol, int count, String mainClass, List<String> args, String input,
            String stateDir) {

        /** Returns the settings for connecting to the brokers, and the given keys and values. */
        Properties config(String... pairs) {
            var config = new Properties();
            config.put("bootstrap.servers", brokers);
            if (mechanism != null) {
                config.put("security.protocol", "SASL_SSL");
                config.put("ssl.truststore.type", "PEM");
                config.put("ssl.truststore.location", caFile);
                config.put("sasl.mechanism", mechanism);
                config.put("sasl.jaas.config", "org.apache.kafka.common.security." + login() + ";");
            }
            if ("OAUTHBEARER".equals(mechanism)) {
                config.put("sasl.login.callback.handler.class", StaticTokenHandler.class.getName());
            }
            for (int i = 0; i < pairs.length; i += 2) {
                config.put(pairs[i], pairs[i + 1]);
            }
            return config;
        }

        /** Returns the JAAS login module of the mechanism with its options. */
        String login() {
            var credentials = " required username=\"%s\" password=\"%s\"".formatted(user, password);
            return switch (mechanism) {
                case "PLAIN" -> "plain.PlainLoginModule" + credentials;
                case "OAUTHBEARER" -> {
                    var module = new StringBuilder("oauthbearer.OAuthBearerLoginModule required");
                    extensions.forEach((key, value) -> module.append(" %s=\"%s\"".formatted(key, value)));
                    yield module + " token=\"%s\"".formatted(password);
                }
                default -> "scram.ScramLoginModule" + credentials;
            };
        }
    }

    public static void main(String[] args) throws Exception {
        var json = new ObjectMapper();
        var input = new BufferedReader(new InputStreamReader(System.in, UTF_8));
        var output = new PrintStream(System.out, true, UTF_8);
        for (var line = input.readLine(); line != null; line = input.readLine()) {
            Map<String, ?> result;
            try {
                result = execute(json.readValue(line, Command.class));
            } catch (Exception e) {
                e.printStackTrace();
                result = Map.of("error", describe(e));
            }
            output.println(json.writeValueAsString(result));
        }
        System.exit(0);
    }

    static String describe(Throwable e) {
        return e.getCause() == null ? e.toString() : e + ": " + describe(e.getCause());
    }

    static Map<String, ?> execute(Command c) throws Exception {
        return switch (c.op) {
            case "produce" -> produce(c);
            case "consume" -> consume(c);
            case "rebalance" -> rebalance(c);
            case "transact" -> transact(c);
            case "share" -> share(c);
            case "tool" -> Tool.run(c);
            case "count-words" -> WordCount.run(c);
            default -> {
                try (var admin = Admin.create(c.config())) {
                    yield administer(admin, c);
                }
            }
        };
    }

    static Map<String, ?> administer(Admin admin, Command c) throws Exception {
        switch (c.op) {
            case "create" -> {
                var topic = new NewTopic(c.topic, Optional.of(c.partitions), Optional.empty());
                admin.createTopics(List.of(topic.configs(Map.of(RETENTION, c.retentionMs)))).all().get();
            }
            case "alter" -> {
                var resource = new ConfigResource(ConfigResource.Type.TOPIC, c.topic);
                var change = new AlterConfigOp(new ConfigEntry(RETENTION, c.retentionMs), AlterConfigOp.OpType.SET);
                admin.incrementalAlterConfigs(Map.of(resource, List.of(change))).all().get();
                admin.createPartitions(Map.of(c.topic, NewPartitions.increaseTo(c.partitions))).all().get();
            }
            case "describe" -> {
                var resource = new ConfigResource(ConfigResource.Type.TOPIC, c.topic);
                var topic = admin.describeTopics(List.of(c.topic)).allTopicNames().get().get(c.topic);
                var config = admin.describeConfigs(List.of(resource)).all().get().get(resource);
                return Map.of("partitions", topic.partitions().size(), "retentionMs", config.get(RETENTION).value());
            }
            case "list" -> {
                return Map.of("topics", admin.listTopics().names().get());
            }
            case "delete" -> admin.deleteTopics(List.of(c.topic)).all().get();
            case "committed" -> {
                var offsets = admin.listConsumerGroupOffsets(c.group).partitionsToOffsetAndMetadata().get();
                var partitions = IntStream.range(0, c.partitions).mapToObj(p -> new TopicPartition(c.topic, p));
                return Map.of("offsets", partitions.map(p -> offsets.get(p).offset()).toList());
            }
            default -> throw new IllegalArgumentException("unknown operation " + c.op);
        }
        return Map.of();
    }

    static KafkaProducer<String, String> producer(Properties config) {
        return new KafkaProducer<>(config, new StringSerializer(), new StringSerializer());
    }

    static Map<String, ?> produce(Command c) throws Exception {
        try (var producer = producer(c.config("compression.type", c.codec))) {
            var futures = new ArrayList<Future<RecordMetadata>>();
            for (var r : c.records) {
                var record = new ProducerRecord<>(c.topic, r.partition, r.timestampMs, r.key, r.value);
                for (var header : r.headers == null ? List.<Header>of() : r.headers) {
                    record.headers().add(header.key, header.value == null ? null : header.value.getBytes(UTF_8));
                }
                futures.add(producer.send(record));
            }
            var offsets = new ArrayList<Long>();
            for (var future : futures) {
                offsets.add(future.get().offset());
            }
            return Map.of("offsets", offsets);
        }
    }

    static KafkaConsumer<String, String> subscribe(Command c) {
        var config = c.config(
                "group.id", c.group,
                "group.protocol", c.protocol,
                "auto.offset.reset", "earliest",
                "isolation.level", "read_committed",
                "enable.auto.commit", "false");
        var consumer = new KafkaConsumer<>(config, new StringDeserializer(), new StringDeserializer());
        consumer.subscribe(List.of(c.topic));
        return consumer;
    }

    static Entry entryOf(ConsumerRecord<String, String> r) {
        var headers = Stream.of(r.headers().toArray())
                .map(h -> new Header(h.key(), h.value() == null ? null : new String(h.value(), UTF_8)))
                .toList();
        return new Entry(r.partition(), r.offset(), r.timestamp(), r.key(), r.value(), headers);
    }

    static Map<String, ?> consume(Command c) {
        var records = new ArrayList<Entry>();
        try (var consumer = subscribe(c)) {
            while (records.size() < c.count) {
                for (var r : consumer.poll(POLL)) {
                    records.add(entryOf(r));
                }
            }
            consumer.commitSync();
        }
        return Map.of("records", records);
    }

    static List<List<Integer>> awaitAssignments(Command c, List<KafkaConsumer<String, String>> consumers) {
        while (true) {
            consumers.forEach(consumer -> consumer.poll(POLL));
            var assignments = consumers.stream()
                    .map(consumer -> consumer.assignment().stream().map(TopicPartition::partition).toList())
                    .toList();
            int total = assignments.stream().mapToInt(List::size).sum();
            if (total == c.partitions && assignments.stream().noneMatch(List::isEmpty)) {
                return assignments;
            }
        }
    }

    static Map<String, ?> rebalance(Command c) {
        var first = subscribe(c);
        var assignments = new ArrayList<>(awaitAssignments(c, List.of(first)));
        try (var second = subscribe(c)) {
            assignments.addAll(awaitAssignments(c, List.of(first, second)));
            first.close();
            assignments.addAll(awaitAssignments(c, List.of(second)));
        }
        return Map.of("assignments", assignments);
    }

    static Map<String, ?> transact(Command c) {
        try (var producer = producer(c.config("transactional.id", "transaction"))) {
            producer.initTransactions();
            for (int i = 0; i < c.count; i++) {
                producer.beginTransaction();
                producer.send(new ProducerRecord<>(c.topic, String.valueOf(i)));
                producer.flush();
                if (i % 2 == 0) {
                    producer.commitTransaction();
                } else {
                    producer.abortTransaction();
                }
            }
        }
        return Map.of();
    }

    static Map<String, ?> share(Command c) {
        var config = c.config("group.id", c.group);
        var records = new LinkedHashSet<Entry>();
        try (var consumer = new KafkaShareConsumer<>(config, new StringDeserializer(), new StringDeserializer())) {
            consumer.subscribe(List.of(c.topic));
            while (records.size() < c.count) {
                consumer.poll(POLL).forEach(r -> records.add(entryOf(r)));
            }
            consumer.commitSync();
        }
        return Map.of("records", records);
    }
}
