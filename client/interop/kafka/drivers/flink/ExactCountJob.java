import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Comparator;
import java.util.Objects;
import java.util.Optional;
import org.apache.flink.api.common.eventtime.WatermarkStrategy;
import org.apache.flink.api.common.functions.OpenContext;
import org.apache.flink.api.common.functions.RichMapFunction;
import org.apache.flink.api.common.serialization.SimpleStringSchema;
import org.apache.flink.api.common.state.ValueState;
import org.apache.flink.api.common.state.ValueStateDescriptor;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.connector.base.DeliveryGuarantee;
import org.apache.flink.connector.kafka.sink.KafkaRecordSerializationSchema;
import org.apache.flink.connector.kafka.sink.KafkaSink;
import org.apache.flink.connector.kafka.sink.TransactionNamingStrategy;
import org.apache.flink.connector.kafka.source.KafkaSource;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;

/**
 * The Flink job of exactly_once_test.go, which runs in a single process. Its arguments are the brokers, a directory
 * for checkpoints, and a TransactionNamingStrategy. It resumes at the latest checkpoint in that directory.
 */
public class ExactCountJob {
    static class Counter extends RichMapFunction<String, String> {
        transient ValueState<Long> count;

        @Override
        public void open(OpenContext context) {
            count = getRuntimeContext().getState(new ValueStateDescriptor<>("count", Long.class));
        }

        @Override
        public String map(String line) throws IOException {
            count.update(Objects.requireNonNullElse(count.value(), 0L) + 1);
            return count.value() + " " + line;
        }
    }

    /** Finds the complete checkpoint with the highest number. Its directory has the form JOB/chk-NUMBER. */
    static Optional<Path> latestCheckpoint(Path dir) throws IOException {
        try (var files = Files.walk(dir)) {
            return files.filter(file -> file.endsWith("_metadata"))
                    .map(Path::getParent)
                    .max(Comparator.comparingLong(path -> Long.parseLong(path.getFileName().toString().split("-")[1])));
        }
    }

    public static void main(String[] args) throws Exception {
        var dir = Path.of(args[1]);
        var config = new Configuration();
        config.setString("execution.checkpointing.interval", "1 s");
        config.setString("execution.checkpointing.dir", dir.toUri().toString());
        config.setString("execution.checkpointing.externalized-checkpoint-retention", "RETAIN_ON_CANCELLATION");
        latestCheckpoint(dir).ifPresent(path -> config.setString("execution.state-recovery.path", path.toString()));

        var source = KafkaSource.<String>builder()
                .setBootstrapServers(args[0])
                .setTopics("input")
                .setGroupId("exact-count")
                .setValueOnlyDeserializer(new SimpleStringSchema())
                .build();
        var serializer = KafkaRecordSerializationSchema.<String>builder()
                .setTopic("output")
                .setKeySerializationSchema((String line) -> line.split(" ")[1].getBytes(UTF_8))
                .setValueSerializationSchema(new SimpleStringSchema())
                .build();
        var sink = KafkaSink.<String>builder()
                .setBootstrapServers(args[0])
                .setRecordSerializer(serializer)
                .setDeliveryGuarantee(DeliveryGuarantee.EXACTLY_ONCE)
                .setTransactionalIdPrefix("exact-count")
                .setTransactionNamingStrategy(TransactionNamingStrategy.valueOf(args[2]))
                .build();

        var environment = StreamExecutionEnvironment.createLocalEnvironment(2, config);
        environment.fromSource(source, WatermarkStrategy.noWatermarks(), "input").uid("input")
                .keyBy(line -> line.split(" ")[0])
                .map(new Counter()).uid("count")
                .sinkTo(sink).uid("output");
        environment.execute();
    }
}
