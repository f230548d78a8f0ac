package proof;

import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.TreeMap;
import java.util.concurrent.ConcurrentHashMap;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.AlterConfigOp;
import org.apache.kafka.clients.admin.ConfigEntry;
import org.apache.kafka.clients.admin.ListShareGroupOffsetsSpec;
import org.apache.kafka.clients.consumer.AcknowledgeType;
import org.apache.kafka.clients.consumer.KafkaShareConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** Checks share consumers on the queues that shares.py creates. Each group has the name of its topic. */
public final class Shares {
  private static final Duration POLL = Duration.ofMillis(100);
  private static final int KEYS = 6;

  private static String servers;
  private static KafkaProducer<String, String> producer;
  private static Admin admin;

  private Shares() {}

  public static void main(String[] arguments) throws Exception {
    Thread.setDefaultUncaughtExceptionHandler(
        (thread, failure) -> {
          failure.printStackTrace();
          System.exit(1);
        });
    servers = arguments[0];
    admin = Admin.create(Map.of("bootstrap.servers", servers));
    var text = new StringSerializer();
    producer = new KafkaProducer<>(Map.of("bootstrap.servers", servers, "compression.type", "lz4"), text, text);
    filterAndDeadLetters();
    offsets();
    orderByKey();
    System.exit(0);
  }

  /** A record's key says how to acknowledge it. The group's filter drops the key SKIP. */
  private static void filterAndDeadLetters() throws Exception {
    var changes = List.of(set("share.delivery.count.limit", "3"), set("share.record.lock.duration.ms", "45000"));
    admin.incrementalAlterConfigs(Map.of(new ConfigResource(ConfigResource.Type.GROUP, "jobs"), changes)).all().get();
    for (String key : List.of("SKIP", "ACCEPT", "SKIP", "REJECT", "RELEASE", "RENEW", "SKIP")) {
      producer.send(new ProducerRecord<>("jobs", 0, key, ""));
    }
    Map<String, List<Short>> counts = new TreeMap<>();
    try (var consumer = consumer("jobs", 500)) {
      while (counts.values().stream().mapToInt(List::size).sum() < 7) {
        for (var record : consumer.poll(POLL)) {
          boolean wasRenewed = record.key().equals("RENEW") && counts.containsKey("RENEW");
          counts.computeIfAbsent(record.key(), key -> new ArrayList<>()).add(record.deliveryCount().get());
          consumer.acknowledge(record, AcknowledgeType.valueOf(wasRenewed ? "ACCEPT" : record.key()));
        }
        consumer.commitSync().values().forEach(failure -> expect(Optional.empty(), failure));
      }
      expect(Optional.of(45000), consumer.acquisitionLockTimeoutMs());
    }
    expect("{ACCEPT=[1], REJECT=[1], RELEASE=[1, 2, 3], RENEW=[1, 1]}", counts.toString());
    Set<String> letters = new HashSet<>();
    try (var consumer = consumer("dead", 500)) {
      while (letters.size() < 2) {
        for (var record : consumer.poll(POLL)) {
          var reason = new String(record.headers().lastHeader("skein-dead-letter-reason").value());
          var attempts = new String(record.headers().lastHeader("skein-dead-letter-attempts").value());
          letters.add(record.key() + " " + reason + " " + attempts);
          consumer.acknowledge(record);
        }
      }
    }
    expect(Set.of("REJECT rejected 1", "RELEASE max_deliveries 3"), letters);
  }

  private static void offsets() throws Exception {
    while (!progress("jobs").equals(Map.of("jobs-0", "7 0", "jobs-1", "0 0"))) {
      Thread.sleep(POLL.toMillis());
    }
    for (long offset : new long[] {5, 2}) {
      admin.alterShareGroupOffsets("replay", Map.of(new TopicPartition("jobs", 0), offset)).all().get();
      expect(Map.of("jobs-0", offset + " " + (7 - offset)), progress("replay"));
    }
    admin.deleteShareGroupOffsets("replay", Set.of("jobs")).all().get();
    expect(Map.of(), progress("replay"));
    admin.deleteShareGroups(List.of("jobs")).all().get();
  }

  /** Produces rounds of one record for each key, until a line on standard input says that the kills are over. */
  private static void orderByKey() throws Exception {
    Map<String, Integer> begun = new ConcurrentHashMap<>();
    Set<String> confirmed = ConcurrentHashMap.newKeySet();
    Set<Thread> served = ConcurrentHashMap.newKeySet();
    Runnable work =
        () -> {
          var consumer = consumer("keyed", 2);
          while (true) {
            Map<String, Integer> accepted = new HashMap<>();
            for (var record : consumer.poll(POLL)) {
              int round = Integer.parseInt(record.value());
              int newest = begun.getOrDefault(record.key(), -1);
              expect(true, round <= newest + 1);
              served.add(Thread.currentThread());
              if (round % 3 == 0 && record.deliveryCount().get() == 1) {
                consumer.acknowledge(record, AcknowledgeType.RELEASE);
              } else {
                begun.merge(record.key(), round, Math::max);
                accepted.put(record.key() + " " + round, record.partition());
                consumer.acknowledge(record);
              }
            }
            for (var result : consumer.commitSync().entrySet()) {
              accepted.forEach(
                  (name, partition) -> {
                    if (result.getValue().isEmpty() && partition == result.getKey().partition()) {
                      expect(true, confirmed.add(name));
                    }
                  });
            }
          }
        };
    new Thread(work).start();
    new Thread(work).start();
    int rounds = 0;
    for (; System.in.available() == 0; rounds++) {
      for (int key = 0; key < KEYS; key++) {
        producer.send(new ProducerRecord<>("keyed", key % 2, "k" + key, "" + rounds));
      }
      // A backlog gives later records the chance to overtake.
      awaitRound(begun, rounds - 3);
      if (served.size() == 2) {
        System.out.println("round");
      }
      Thread.sleep(POLL.toMillis());
    }
    awaitRound(begun, rounds - 1);
    System.out.println(rounds * KEYS + " records in order, " + confirmed.size() + " accepts confirmed");
  }

  private static void awaitRound(Map<String, Integer> begun, int round) throws InterruptedException {
    while (round >= 0 && begun.values().stream().filter(newest -> newest >= round).count() < KEYS) {
      Thread.sleep(10);
    }
  }

  /** Returns the start offset and the lag of each partition. */
  private static Map<String, String> progress(String group) throws Exception {
    Map<String, String> found = new HashMap<>();
    var listed = admin.listShareGroupOffsets(Map.of(group, new ListShareGroupOffsetsSpec())).all().get();
    for (var entry : listed.get(group).entrySet()) {
      if (entry.getValue() != null) {
        found.put(entry.getKey().toString(), entry.getValue().startOffset() + " " + entry.getValue().lag().get());
      }
    }
    return found;
  }

  private static KafkaShareConsumer<String, String> consumer(String topic, int recordsMax) {
    Map<String, Object> settings = new HashMap<>(Map.of("bootstrap.servers", servers, "group.id", topic));
    settings.put("share.acknowledgement.mode", "explicit");
    settings.put("max.poll.records", recordsMax);
    settings.put("fetch.max.wait.ms", 100);
    var consumer = new KafkaShareConsumer<>(settings, new StringDeserializer(), new StringDeserializer());
    consumer.subscribe(List.of(topic));
    return consumer;
  }

  private static AlterConfigOp set(String name, String value) {
    return new AlterConfigOp(new ConfigEntry(name, value), AlterConfigOp.OpType.SET);
  }

  private static void expect(Object expected, Object found) {
    if (!expected.equals(found)) {
      throw new AssertionError("expected " + expected + ", found " + found);
    }
  }
}
