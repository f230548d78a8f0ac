package proof;

import java.time.Duration;
import java.time.Instant;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.LongDeserializer;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.StreamsConfig;
import org.apache.kafka.streams.kstream.Consumed;
import org.apache.kafka.streams.kstream.Grouped;
import org.apache.kafka.streams.kstream.Produced;

/** Counts the words of the orders with Kafka Streams, through a repartition topic and a compacted changelog. */
final class WordCount implements AutoCloseable {
  private final KafkaStreams streams;
  private final KafkaConsumer<String, Long> results;
  private final Map<String, Long> counts = new HashMap<>();

  WordCount(String servers) {
    StreamsBuilder builder = new StreamsBuilder();
    builder.stream("orders", Consumed.with(Serdes.String(), Serdes.String()))
        .flatMapValues(text -> List.of(text.split(" ")))
        .groupBy((key, word) -> word, Grouped.with(Serdes.String(), Serdes.String()))
        .count()
        .toStream()
        .to("counts", Produced.with(Serdes.String(), Serdes.Long()));
    Map<String, Object> settings =
        Map.of("bootstrap.servers", servers, "application.id", "words", "state.dir", "state", "commit.interval.ms", 200);
    streams = new KafkaStreams(builder.build(), new StreamsConfig(settings));
    streams.start();
    Map<String, Object> reading = Map.of("bootstrap.servers", servers, "auto.offset.reset", "earliest");
    results = new KafkaConsumer<>(reading, new StringDeserializer(), new LongDeserializer());
    results.assign(List.of(new TopicPartition("counts", 0)));
  }

  /** Waits for exactly these counts. */
  void expect(Map<String, Long> words) {
    Instant deadline = Instant.now().plusSeconds(90);
    while (!counts.equals(words)) {
      if (Instant.now().isAfter(deadline)) {
        throw new IllegalStateException("Streams is " + streams.state() + ", and has " + counts + " for " + words);
      }
      results.poll(Duration.ofMillis(100)).forEach(record -> counts.put(record.key(), record.value()));
    }
  }

  @Override
  public void close() {
    streams.close();
    results.close();
  }
}
