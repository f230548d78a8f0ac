package proof;

import java.util.HashMap;
import java.util.Map;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.StreamsConfig;

/** Counts words with Kafka Streams, exactly once, and writes each word with its count so far. */
public final class ExactCount {
  private ExactCount() {}

  public static void main(String[] arguments) {
    StreamsBuilder builder = new StreamsBuilder();
    builder.<String, String>stream("words")
        .groupBy((key, word) -> word)
        .count()
        .toStream()
        .mapValues((word, count) -> word + " " + count)
        .to("counts");
    Map<String, Object> settings = new HashMap<>();
    settings.put("bootstrap.servers", arguments[0]);
    settings.put("application.id", "exact");
    settings.put("processing.guarantee", "exactly_once_v2");
    settings.put("state.dir", "state");
    settings.put("default.key.serde", Serdes.StringSerde.class);
    settings.put("default.value.serde", Serdes.StringSerde.class);
    // A cache would leave counts out.
    settings.put("statestore.cache.max.bytes", 0);
    // After a crash, it need not wait for its old session to expire.
    settings.put("group.instance.id", "only");
    new KafkaStreams(builder.build(), new StreamsConfig(settings)).start();
  }
}
