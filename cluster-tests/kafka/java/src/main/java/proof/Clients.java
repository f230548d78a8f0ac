package proof;

import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** Runs producers and consumers for running_clients.py: it reads one command a line, and prints one event a line. */
public final class Clients {
  private Clients() {}

  public static void main(String[] arguments) throws IOException {
    Map<String, Object> common = new HashMap<>(Map.of("bootstrap.servers", arguments[0], "metadata.max.age.ms", 1000));
    List.of(arguments).stream().skip(1).map(pair -> pair.split("=")).forEach(pair -> common.put(pair[0], pair[1]));
    Map<String, KafkaProducer<String, String>> producers = new HashMap<>();
    var commands = new BufferedReader(new InputStreamReader(System.in));
    for (String line = commands.readLine(); line != null; line = commands.readLine()) {
      String[] words = line.split(" ");
      String topic = words[1];
      if (words[0].equals("consume")) {
        new Thread(() -> consume(common, topic, words[2])).start();
      } else {
        var text = new StringSerializer();
        send(producers.computeIfAbsent(topic, name -> new KafkaProducer<>(common, text, text)), topic, words[2]);
      }
    }
    System.exit(0);
  }

  private static void send(KafkaProducer<String, String> producer, String topic, String number) {
    try {
      producer.send(
          new ProducerRecord<>(topic, number, number),
          (stored, failure) -> {
            if (failure == null) {
              report(topic, "producer", stored.partition() + " " + number);
            } else {
              report(topic, "producer", "failed " + failure);
            }
          });
    } catch (RuntimeException failure) {
      report(topic, "producer", "failed " + failure);
    }
  }

  private static void consume(Map<String, Object> common, String topic, String protocol) {
    Map<String, Object> settings = new HashMap<>(common);
    settings.put("group.id", topic + "-" + protocol);
    settings.put("group.protocol", protocol);
    settings.put("auto.offset.reset", "earliest");
    settings.put("auto.commit.interval.ms", 200);
    if (protocol.equals("classic")) {
      settings.put("heartbeat.interval.ms", 500);
    }
    try (var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
      consumer.subscribe(List.of(topic));
      while (true) {
        for (ConsumerRecord<String, String> record : consumer.poll(Duration.ofMillis(100))) {
          report(topic, protocol, record.partition() + " " + record.value());
        }
      }
    } catch (RuntimeException failure) {
      report(topic, protocol, "failed " + failure);
    }
  }

  private static void report(String topic, String role, String event) {
    System.out.println(topic + " " + role + " " + event.replace('\n', ' '));
  }
}
