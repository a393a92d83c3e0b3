import java.util.HashMap;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.atomic.AtomicLong;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.CloseOptions;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.StoreQueryParameters;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.errors.StreamsUncaughtExceptionHandler.StreamThreadExceptionResponse;
import org.apache.kafka.streams.kstream.Consumed;
import org.apache.kafka.streams.kstream.Grouped;
import org.apache.kafka.streams.kstream.Materialized;
import org.apache.kafka.streams.processor.StateRestoreListener;
import org.apache.kafka.streams.state.QueryableStoreTypes;

/** A Kafka Streams application with a repartition topic, a RocksDB store and a changelog topic. */
class WordCount {
    static final String STORE = "counts";

    /** Counts the records that are restored from the changelog. */
    static class RestoreCounter implements StateRestoreListener {
        final AtomicLong restored = new AtomicLong();

        @Override
        public void onRestoreStart(TopicPartition partition, String store, long start, long end) {}

        @Override
        public void onBatchRestored(TopicPartition partition, String store, long end, long count) {
            restored.addAndGet(count);
        }

        @Override
        public void onRestoreEnd(TopicPartition partition, String store, long total) {}
    }

    static Map<String, ?> run(Driver.Command c) throws Exception {
        var done = new CompletableFuture<Void>();
        var remaining = new AtomicInteger(c.count());
        var builder = new StreamsBuilder();
        builder.stream(c.topic(), Consumed.with(Serdes.String(), Serdes.String()))
                .groupBy((key, word) -> word, Grouped.with(Serdes.String(), Serdes.String()))
                .count(Materialized.as(STORE))
                .toStream()
                .foreach((word, count) -> {
                    if (remaining.decrementAndGet() == 0) {
                        done.complete(null);
                    }
                });
        // Without a cache, every input record causes one update.
        var config = c.config(
                "application.id", c.group(),
                "state.dir", c.stateDir(),
                "statestore.cache.max.bytes", "0",
                "commit.interval.ms", "100",
                "repartition.purge.interval.ms", "100");
        var streams = new KafkaStreams(builder.build(), config);
        var counter = new RestoreCounter();
        streams.setGlobalStateRestoreListener(counter);
        streams.setUncaughtExceptionHandler(e -> {
            done.completeExceptionally(e);
            return StreamThreadExceptionResponse.SHUTDOWN_CLIENT;
        });
        var running = new CompletableFuture<Void>();
        streams.setStateListener((state, previous) -> {
            if (state == KafkaStreams.State.RUNNING) {
                running.complete(null);
            }
        });
        try {
            streams.start();
            done.get();
            running.get();
            var counts = new HashMap<String, Long>();
            var query = StoreQueryParameters.fromNameAndType(STORE, QueryableStoreTypes.<String, Long>keyValueStore());
            try (var entries = streams.store(query).all()) {
                entries.forEachRemaining(entry -> counts.put(entry.key, entry.value));
            }
            return Map.of("counts", counts, "restored", counter.restored.get());
        } finally {
            streams.close(CloseOptions.groupMembershipOperation(CloseOptions.GroupMembershipOperation.LEAVE_GROUP));
        }
    }
}
