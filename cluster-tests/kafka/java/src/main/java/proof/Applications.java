package proof;

import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Future;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.clients.producer.RecordMetadata;
import org.apache.kafka.common.serialization.StringSerializer;

/** Sends orders with default settings until a file exists. Two groups and a word count must get each of them once. */
public final class Applications {
  private static final int ORDERS_IN_ROUND = 200;

  private Applications() {}

  public static void main(String[] arguments) {
    try {
      System.out.println(run(arguments[0], Path.of(arguments[1])));
      System.exit(0);
    } catch (Exception failure) {
      failure.printStackTrace();
      System.out.println("Java: " + failure);
      System.exit(1);
    }
  }

  private static String run(String servers, Path stop) throws Exception {
    List<Reader> groups = List.of(new Reader(servers, "classic"), new Reader(servers, "consumer"));
    Map<String, String> confirmed = new HashMap<>();
    Map<String, Long> words = new HashMap<>();
    Map<String, Object> settings = Map.of("bootstrap.servers", servers);
    try (WordCount count = new WordCount(servers);
        var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer())) {
      while (!Files.exists(stop)) {
        List<Future<RecordMetadata>> sent = new ArrayList<>();
        int first = confirmed.size();
        for (int number = first; number < first + ORDERS_IN_ROUND; number++) {
          sent.add(producer.send(new ProducerRecord<>("orders", "order-" + number, text(number))));
          for (String word : text(number).split(" ")) {
            words.merge(word, 1L, Long::sum);
          }
        }
        for (int place = 0; place < sent.size(); place++) {
          RecordMetadata stored = sent.get(place).get();
          confirmed.put(stored.partition() + "@" + stored.offset(), "order-" + (first + place));
        }
        for (Reader group : groups) {
          group.expect(confirmed);
        }
        count.expect(words);
        System.out.println("progress");
      }
    }
    return "Java: " + confirmed.size() + " records, each read once by both groups without a rebalance, and counted";
  }

  private static String text(int number) {
    return "goose-" + number % 7 + " for customer-" + number % 31;
  }
}
