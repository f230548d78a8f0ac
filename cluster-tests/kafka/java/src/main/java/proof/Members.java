package proof;

import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.time.Duration;
import java.util.Collection;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import org.apache.kafka.clients.consumer.ConsumerRebalanceListener;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;

/** Runs group members, and prints their events. A line with a name and settings starts one; its name alone stops it. */
@SuppressWarnings({"deprecation", "removal"})
public final class Members implements ConsumerRebalanceListener {
  private static final Set<String> RUNNING = ConcurrentHashMap.newKeySet();

  private final String name;
  private Runnable beforeRevoking = () -> {};

  private Members(String name) {
    this.name = name;
  }

  public static void main(String[] arguments) throws IOException {
    var input = new BufferedReader(new InputStreamReader(System.in));
    for (String line; (line = input.readLine()) != null; ) {
      String[] words = line.split("[ =]");
      Map<String, Object> settings = new HashMap<>();
      for (int index = 1; index < words.length; index += 2) {
        settings.put(words[index], words[index + 1]);
      }
      if (settings.isEmpty()) {
        RUNNING.remove(words[0]);
      } else {
        RUNNING.add(words[0]);
        new Thread(() -> new Members(words[0]).consume(arguments[0], settings)).start();
      }
    }
    System.exit(0);
  }

  private void consume(String topic, Map<String, Object> settings) {
    try (var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
      if (settings.containsKey("partition.assignment.strategy")) {
        // A cooperative member commits by itself only before it joins, and reads on until it revokes.
        beforeRevoking = consumer::commitSync;
      }
      consumer.subscribe(List.of(topic), this);
      while (RUNNING.contains(name)) {
        consumer.poll(Duration.ofMillis(200)).forEach(record -> print("read", record.value()));
      }
    } catch (RuntimeException failure) {
      print("failed", failure);
    }
    print("stopped", 0);
  }

  @Override
  public void onPartitionsAssigned(Collection<TopicPartition> partitions) {
    partitions.forEach(partition -> print("assigned", partition.partition()));
  }

  @Override
  public void onPartitionsRevoked(Collection<TopicPartition> partitions) {
    beforeRevoking.run();
    partitions.forEach(partition -> print("revoked", partition.partition()));
  }

  @Override
  public void onPartitionsLost(Collection<TopicPartition> partitions) {
    partitions.forEach(partition -> print("lost", partition.partition()));
  }

  private void print(String event, Object value) {
    System.out.println(name + " " + event + " " + value);
  }
}
