package proof;

import java.util.Map;
import java.util.concurrent.TimeUnit;
import org.HdrHistogram.Histogram;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.ByteArraySerializer;

/** Commits one record at a time, which Kafka's own tool cannot. Prints the rate, and the median in microseconds. */
public final class Commits {
  private Commits() {}

  /** Takes the servers, the topic, and the seconds of the warm-up and of the measurement. */
  public static void main(String[] arguments) {
    Map<String, Object> settings = Map.of("bootstrap.servers", arguments[0], "transactional.id", arguments[1]);
    try (var producer = new KafkaProducer<>(settings, new ByteArraySerializer(), new ByteArraySerializer())) {
      producer.initTransactions();
      commit(producer, arguments[1], Integer.parseInt(arguments[2]));
      int seconds = Integer.parseInt(arguments[3]);
      Histogram times = commit(producer, arguments[1], seconds);
      System.out.println((double) times.getTotalCount() / seconds + " " + times.getValueAtPercentile(50));
    }
  }

  private static Histogram commit(KafkaProducer<byte[], byte[]> producer, String topic, int seconds) {
    Histogram times = new Histogram(3);
    long end = System.nanoTime() + TimeUnit.SECONDS.toNanos(seconds);
    for (long began = System.nanoTime(); began < end; began = System.nanoTime()) {
      producer.beginTransaction();
      producer.send(new ProducerRecord<>(topic, new byte[1024]));
      producer.commitTransaction();
      times.recordValue(TimeUnit.NANOSECONDS.toMicros(System.nanoTime() - began));
    }
    return times;
  }
}
