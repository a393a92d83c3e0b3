import java.util.Properties;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.errors.StreamsUncaughtExceptionHandler.StreamThreadExceptionResponse;

/** The Kafka Streams application of exactly_once_test.go. Its arguments are the brokers and a state directory. */
public class ExactCount {
    static String firstField(String line) {
        return line.split(" ", 2)[0];
    }

    public static void main(String[] args) {
        var builder = new StreamsBuilder();
        builder.<String, String>stream("input")
                .groupBy((key, line) -> firstField(line))
                .aggregate(() -> "0", (word, line, previous) -> (Long.parseLong(firstField(previous)) + 1) + " " + line)
                .toStream()
                .to("output");

        var config = new Properties();
        config.put("bootstrap.servers", args[0]);
        config.put("state.dir", args[1]);
        config.put("application.id", "exact-count");
        config.put("processing.guarantee", "exactly_once_v2");
        config.put("default.key.serde", Serdes.StringSerde.class);
        config.put("default.value.serde", Serdes.StringSerde.class);
        config.put("num.stream.threads", "2");
        config.put("commit.interval.ms", "500");
        config.put("repartition.purge.interval.ms", "1000");
        config.put("session.timeout.ms", "6000");
        config.put("heartbeat.interval.ms", "1000");
        // Without a cache, every input record causes one update.
        config.put("statestore.cache.max.bytes", "0");

        var streams = new KafkaStreams(builder.build(), config);
        streams.setUncaughtExceptionHandler(e -> {
            e.printStackTrace();
            Runtime.getRuntime().halt(1);
            return StreamThreadExceptionResponse.SHUTDOWN_CLIENT;
        });
        streams.start();
    }
}
