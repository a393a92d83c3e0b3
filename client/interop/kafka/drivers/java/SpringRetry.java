import java.util.HashMap;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicInteger;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.core.io.FileSystemResource;
import org.springframework.core.io.support.PropertiesLoaderUtils;
import org.springframework.kafka.annotation.DltHandler;
import org.springframework.kafka.annotation.EnableKafka;
import org.springframework.kafka.annotation.KafkaListener;
import org.springframework.kafka.annotation.RetryableTopic;
import org.springframework.kafka.config.ConcurrentKafkaListenerContainerFactory;
import org.springframework.kafka.config.TopicBuilder;
import org.springframework.kafka.core.DefaultKafkaConsumerFactory;
import org.springframework.kafka.core.DefaultKafkaProducerFactory;
import org.springframework.kafka.core.KafkaAdmin;
import org.springframework.kafka.core.KafkaTemplate;
import org.springframework.scheduling.concurrent.ThreadPoolTaskScheduler;

/**
 * A Spring application whose listener cannot parse a record of 7 kB. Its argument is a file with the connection
 * settings. It prints the number of failed attempts, the sizes of the dead letter's value and headers, and the next
 * record's value.
 */
@EnableKafka
public class SpringRetry {
    static final String TOPIC = "numbers";
    static final int PARTITION = 2; // It exists only if KafkaAdmin has created the topic.
    static final AtomicInteger failures = new AtomicInteger();
    static final CompletableFuture<Integer> parsed = new CompletableFuture<>();
    static final CompletableFuture<ConsumerRecord<String, String>> deadLetter = new CompletableFuture<>();

    public static class Listener {
        @RetryableTopic
        @KafkaListener(topics = TOPIC, groupId = "parser")
        public void parse(String value) {
            try {
                parsed.complete(Integer.parseInt(value));
            } catch (NumberFormatException e) {
                failures.incrementAndGet();
                throw e; // Its message quotes the value, and Spring copies the message into two headers.
            }
        }

        @DltHandler
        public void onDeadLetter(ConsumerRecord<String, String> record) {
            deadLetter.complete(record);
        }
    }

    public static void main(String[] args) throws Exception {
        Map<String, Object> config = new HashMap<>();
        var connection = PropertiesLoaderUtils.loadProperties(new FileSystemResource(args[0]));
        connection.forEach((key, value) -> config.put((String) key, value));
        config.put("auto.offset.reset", "earliest"); // The records can arrive before the listener has joined.
        var template = new KafkaTemplate<>(
            new DefaultKafkaProducerFactory<>(config, new StringSerializer(), new StringSerializer()));
        var containers = new ConcurrentKafkaListenerContainerFactory<String, String>();
        containers.setConsumerFactory(
            new DefaultKafkaConsumerFactory<>(config, new StringDeserializer(), new StringDeserializer()));

        try (var context = new AnnotationConfigApplicationContext()) {
            context.registerBean(KafkaAdmin.class, () -> new KafkaAdmin(config));
            context.registerBean(NewTopic.class, () -> TopicBuilder.name(TOPIC).partitions(3).build());
            context.registerBean("kafkaTemplate", KafkaTemplate.class, () -> template);
            context.registerBean(
                "kafkaListenerContainerFactory", ConcurrentKafkaListenerContainerFactory.class, () -> containers);
            context.register(ThreadPoolTaskScheduler.class, SpringRetry.class, Listener.class);
            context.refresh();

            template.send(TOPIC, PARTITION, null, "x".repeat(7000)).get();
            template.send(TOPIC, PARTITION, null, "42").get();
            var record = deadLetter.get();
            int headerBytes = 0;
            for (var header : record.headers()) {
                headerBytes += header.key().length() + header.value().length;
            }
            System.out.printf("result: %s %s %s %s%n", failures, record.value().length(), headerBytes, parsed.get());
        }
    }
}
