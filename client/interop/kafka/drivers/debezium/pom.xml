<!-- Lists the jars of Debezium's PostgreSQL connector, which a Connect worker loads as a plugin. -->
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>felix</groupId>
  <artifactId>debezium-interop</artifactId>
  <version>1</version>
  <dependencies>
    <dependency>
      <groupId>io.debezium</groupId>
      <artifactId>debezium-connector-postgres</artifactId>
      <version>3.8.0.Final</version>
      <!-- The worker provides Kafka's classes. -->
      <exclusions>
        <exclusion>
          <groupId>org.apache.kafka</groupId>
          <artifactId>*</artifactId>
        </exclusion>
      </exclusions>
    </dependency>
  </dependencies>
</project>
