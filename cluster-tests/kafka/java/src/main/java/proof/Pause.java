package proof;

import java.util.Map;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringSerializer;

/**
 * Sends one record at a time with default settings. Once it is warm, it prints its leader. A line of input says that the
 * leader is dead; it then prints its longest wait for a record, in milliseconds.
 */
public final class Pause {
  private static final int RECORDS = 500;

  private Pause() {}

  public static void main(String[] arguments) throws Exception {
    Map<String, Object> settings = Map.of("bootstrap.servers", arguments[0]);
    ProducerRecord<String, String> record = new ProducerRecord<>("pause", "goose");
    try (var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer())) {
      for (int sent = 0; sent < RECORDS; sent++) {
        producer.send(record).get();
      }
      System.out.println(producer.partitionsFor("pause").get(0).leader().id());
      long longest = 0;
      for (int after = 0; after < RECORDS; after += System.in.available() > 0 ? 1 : 0) {
        long began = System.nanoTime();
        producer.send(record).get();
        longest = Math.max(longest, System.nanoTime() - began);
      }
      System.out.println(longest / 1e6);
    }
  }
}
