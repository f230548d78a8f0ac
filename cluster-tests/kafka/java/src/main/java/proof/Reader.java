package proof;

import java.time.Duration;
import java.time.Instant;
import java.util.Collection;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.ConsumerRebalanceListener;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;

/** The only member of a group that is named after its protocol. It must never lose its partitions. */
final class Reader {
  private final KafkaConsumer<String, String> consumer;
  private final String protocol;
  private final Map<String, String> read = new HashMap<>();
  private boolean hasLostPartitions;

  @SuppressWarnings({"deprecation", "removal"})
  Reader(String servers, String protocol) {
    this.protocol = protocol;
    Map<String, Object> settings =
        Map.of(
            "bootstrap.servers", servers,
            "group.id", protocol,
            "group.protocol", protocol,
            "auto.offset.reset", "earliest");
    consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer());
    consumer.subscribe(
        List.of("orders"),
        new ConsumerRebalanceListener() {
          @Override
          public void onPartitionsAssigned(Collection<TopicPartition> partitions) {}

          @Override
          public void onPartitionsRevoked(Collection<TopicPartition> partitions) {
            hasLostPartitions = true;
          }
        });
  }

  /** Reads until it has the keys that were confirmed, by partition and offset, and commits. */
  void expect(Map<String, String> confirmed) {
    Instant deadline = Instant.now().plusSeconds(90);
    while (read.size() < confirmed.size() && Instant.now().isBefore(deadline)) {
      for (ConsumerRecord<String, String> record : consumer.poll(Duration.ofMillis(100))) {
        if (read.put(record.partition() + "@" + record.offset(), record.key()) != null) {
          throw new IllegalStateException(protocol + " has read twice: " + record);
        }
      }
    }
    if (hasLostPartitions || !read.equals(confirmed)) {
      throw new IllegalStateException(
          protocol + " has read " + read.size() + " of " + confirmed.size() + "; rebalanced: " + hasLostPartitions);
    }
    consumer.commitSync();
  }
}
