package proof;

import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutionException;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.AlterConfigOp;
import org.apache.kafka.clients.admin.ConfigEntry;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.admin.RecordsToDelete;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.acl.AccessControlEntry;
import org.apache.kafka.common.acl.AclBinding;
import org.apache.kafka.common.acl.AclOperation;
import org.apache.kafka.common.acl.AclPermissionType;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.resource.PatternType;
import org.apache.kafka.common.resource.ResourcePattern;
import org.apache.kafka.common.resource.ResourceType;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** Fills a source cluster, and checks what MirrorMaker makes of its records, configuration and offsets in a target. */
public final class Mirror {
  private static final TopicPartition ORDERS = new TopicPartition("orders", 299);
  private static final ConfigResource CONFIG = new ConfigResource(ConfigResource.Type.TOPIC, ORDERS.topic());
  private static final String GROUP = "mail";
  private static final Duration LIMIT = Duration.ofSeconds(120);

  /** The first records are deleted at the source, so that offsets differ between the clusters. */
  private static final int DELETED = 40;
  private static final int COUNT = 200;

  private Mirror() {}

  public static void main(String[] arguments) {
    Map<String, Object> from = Map.of("bootstrap.servers", arguments[0]);
    Map<String, Object> to = Map.of("bootstrap.servers", arguments[1], "allow.auto.create.topics", false);
    try (Admin source = Admin.create(from);
        Admin target = Admin.create(to)) {
      fill(source, from);
      System.out.println("filled");
      await("retention.ms of the new topic", "259200000", () -> config(target, "retention.ms"));
      if (!read(from).equals(read(to))) {
        throw new IllegalStateException("the target has other records: " + read(to));
      }
      await("the group's offset", (long) COUNT - DELETED, () -> offset(target));

      var raise = new AlterConfigOp(new ConfigEntry("retention.ms", "-1"), AlterConfigOp.OpType.SET);
      var reset = new AlterConfigOp(new ConfigEntry("segment.ms", null), AlterConfigOp.OpType.DELETE);
      source.incrementalAlterConfigs(Map.of(CONFIG, List.of(raise, reset))).all().get();
      await("the changed retention.ms", "-1", () -> config(target, "retention.ms"));
      await("the default segment.ms", "604800000", () -> config(target, "segment.ms"));
    } catch (Exception failure) {
      failure.printStackTrace();
      System.out.println("MirrorMaker: " + failure);
      System.exit(1);
    }
    System.out.println("MirrorMaker: " + (COUNT - DELETED) + " records, a group's offset and a changed configuration");
  }

  private static void fill(Admin source, Map<String, Object> settings) throws Exception {
    var topic = new NewTopic(ORDERS.topic(), ORDERS.partition() + 1, (short) 1);
    topic.configs(Map.of("retention.ms", "259200000", "segment.ms", "3600000"));
    source.createTopics(List.of(topic)).all().get();
    // The target has no ACLs, which must not stop the mirror.
    var pattern = new ResourcePattern(ResourceType.TOPIC, ORDERS.topic(), PatternType.LITERAL);
    var entry = new AccessControlEntry("User:ann", "*", AclOperation.READ, AclPermissionType.ALLOW);
    source.createAcls(List.of(new AclBinding(pattern, entry))).all().get();
    try (var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer())) {
      for (int number = 0; number < COUNT; number++) {
        String value = number % 10 == 0 ? null : number + " geese";
        var record = new ProducerRecord<>(ORDERS.topic(), ORDERS.partition(), "order-" + number, value);
        record.headers().add("number", new byte[] {(byte) number});
        producer.send(record).get();
      }
    }
    source.deleteRecords(Map.of(ORDERS, RecordsToDelete.beforeOffset(DELETED))).all().get();
    source.alterConsumerGroupOffsets(GROUP, Map.of(ORDERS, new OffsetAndMetadata(COUNT))).all().get();
  }

  /** Returns all that was not deleted, without offsets. */
  private static List<String> read(Map<String, Object> settings) throws Exception {
    List<String> records = new ArrayList<>();
    try (var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
      consumer.assign(List.of(ORDERS));
      consumer.seekToBeginning(List.of(ORDERS));
      await("the number of records", COUNT - DELETED, () -> {
        for (var record : consumer.poll(Duration.ofMillis(200))) {
          records.add(record.key() + " " + record.value() + " " + record.timestamp() + " " + record.headers());
        }
        return records.size();
      });
    }
    return records;
  }

  private static String config(Admin admin, String name) throws Exception {
    return admin.describeConfigs(List.of(CONFIG)).all().get().get(CONFIG).get(name).value();
  }

  private static Long offset(Admin admin) throws Exception {
    OffsetAndMetadata committed = admin.listConsumerGroupOffsets(GROUP).partitionsToOffsetAndMetadata().get().get(ORDERS);
    return committed == null ? null : committed.offset();
  }

  private static void await(String what, Object expected, Callable<Object> look) throws Exception {
    long deadline = System.nanoTime() + LIMIT.toNanos();
    while (true) {
      Object found;
      try {
        found = look.call();
      } catch (ExecutionException notYet) {
        found = notYet.getCause();
      }
      if (expected.equals(found)) {
        return;
      }
      if (System.nanoTime() - deadline > 0) {
        throw new IllegalStateException(what + " is " + found + ", not " + expected);
      }
      Thread.sleep(100);
    }
  }
}
