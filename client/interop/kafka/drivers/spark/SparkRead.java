import java.nio.file.Files;
import java.nio.file.Path;
import java.util.HashMap;
import java.util.Map;
import java.util.Properties;
import org.apache.spark.sql.Dataset;
import org.apache.spark.sql.Row;
import org.apache.spark.sql.SparkSession;
import org.apache.spark.sql.streaming.StreamingQuery;

/**
 * The Spark job of spark_test.go, which reads the topic "input" in local mode. Its arguments are a mode, a file with
 * the connection settings, and a directory for the checkpoint and the output of the streaming query.
 *
 * <p>The mode "batch" prints the records of the topic. The mode "stream" runs the streaming query until the process
 * is killed. The mode "catch-up" runs that query to the end of the topic, and prints the output of all its runs.
 */
public class SparkRead {
    static Map<String, String> sourceOptions(Path connectionFile) throws Exception {
        var connection = new Properties();
        try (var reader = Files.newBufferedReader(connectionFile)) {
            connection.load(reader);
        }
        var options = new HashMap<String, String>();
        connection.forEach((key, value) -> options.put("kafka." + key, (String) value));
        options.put("subscribe", "input");
        options.put("startingOffsets", "earliest");
        return options;
    }

    static StreamingQuery startQuery(SparkSession spark, Map<String, String> options, Path dir) throws Exception {
        return spark.readStream().format("kafka").options(options).load()
                .writeStream()
                .option("checkpointLocation", dir.resolve("checkpoint").toString())
                .start(dir.resolve("output").toString());
    }

    static void print(Dataset<Row> records) {
        var summaries = records.orderBy("partition", "offset")
                .selectExpr("partition", "offset", "unix_millis(timestamp)", "crc32(value)");
        for (Row summary : summaries.collectAsList()) {
            System.out.println("record: " + summary.mkString(" "));
        }
    }

    public static void main(String[] args) throws Exception {
        var options = sourceOptions(Path.of(args[1]));
        var dir = Path.of(args[2]);
        var spark = SparkSession.builder()
                .master("local[2]")
                .config("spark.driver.host", "127.0.0.1")
                .config("spark.ui.enabled", false)
                .config("spark.sql.warehouse.dir", dir.resolve("warehouse").toString())
                .config("spark.log.level", "WARN")
                .getOrCreate();
        switch (args[0]) {
            case "batch" -> print(spark.read().format("kafka").options(options).load());
            case "stream" -> startQuery(spark, options, dir).awaitTermination();
            case "catch-up" -> {
                var query = startQuery(spark, options, dir);
                query.processAllAvailable();
                query.stop();
                print(spark.read().load(dir.resolve("output").toString()));
            }
            default -> throw new IllegalArgumentException("unknown mode " + args[0]);
        }
        spark.stop();
    }
}
