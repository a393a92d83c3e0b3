import org.apache.kafka.common.protocol.ApiKeys;

/** Prints the key and the name of every API of Apache Kafka. */
public class ListApis {
    public static void main(String[] args) {
        for (var api : ApiKeys.values()) {
            System.out.println(api.id + " " + api.name);
        }
    }
}
