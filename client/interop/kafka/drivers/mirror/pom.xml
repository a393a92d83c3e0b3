<!-- Lists the jars that the tests download. Maven does not build anything. -->
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>felix</groupId>
  <artifactId>kafka-mirror</artifactId>
  <version>1</version>
  <!-- MirrorMaker's main class needs the libraries of its own release. -->
  <dependencies>
    <dependency>
      <groupId>org.apache.kafka</groupId>
      <artifactId>connect-mirror</artifactId>
      <version>4.3.2</version>
    </dependency>
    <dependency>
      <groupId>org.apache.kafka</groupId>
      <artifactId>connect-runtime</artifactId>
      <version>4.3.2</version>
    </dependency>
    <dependency>
      <groupId>org.slf4j</groupId>
      <artifactId>slf4j-simple</artifactId>
      <version>1.7.36</version>
    </dependency>
  </dependencies>
</project>
