package proof;

import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.locks.LockSupport;
import java.util.stream.IntStream;
import org.HdrHistogram.Histogram;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;
import org.apache.kafka.common.serialization.ByteArraySerializer;

/**
 * Does the work of {@code skein bench} with Kafka's client. Each line of input is a load, as pairs of {@code --option
 * value}, so that one JVM stays warm for all. It prints {@code begin} and the first topic's leader, {@code end}, the
 * result as JSON, and {@code done}. A queue is a topic with one partition.
 */
public final class Load {
  private static final long SECOND = TimeUnit.SECONDS.toNanos(1);
  private static final String TOPIC_OPTION = "--topic.";
  private static final String PRODUCER_OPTION = "--producer.";
  private static final BufferedReader INPUT =
      new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));

  private final String servers;
  private final Map<String, String> options = new HashMap<>();
  private final List<String> topics;
  private final boolean isShared;
  private final AtomicLong received = new AtomicLong();
  private final Histogram latencies = new Histogram(3);
  private long lastConfirm = System.nanoTime();
  private long gapMax;
  private volatile boolean isRunning = true;

  private Load(String servers, String[] words) {
    this.servers = servers;
    for (int at = 0; at < words.length; at += 2) {
      options.put(words[at], words[at + 1]);
    }
    topics = IntStream.range(0, number("--queues")).mapToObj(n -> options.get("--name") + "-" + n).toList();
    isShared = !Boolean.parseBoolean(options.get("--connection-per-client"));
  }

  public static void main(String[] arguments) throws Exception {
    Thread.setDefaultUncaughtExceptionHandler((thread, error) -> fail(error));
    for (String line = INPUT.readLine(); line != null; line = INPUT.readLine()) {
      try (Admin admin = Admin.create(Map.<String, Object>of("bootstrap.servers", arguments[0]))) {
        new Load(arguments[0], line.split(" ")).run(admin);
      }
      System.out.println("done");
    }
  }

  private static void fail(Throwable error) {
    System.err.println(error);
    Runtime.getRuntime().halt(1);
  }

  private void run(Admin admin) throws Exception {
    var created = topics.stream().map(name -> new NewTopic(name, 1, (short) 3).configs(prefixed(TOPIC_OPTION)));
    admin.createTopics(created.toList()).all().get();
    List<Thread> threads = new ArrayList<>();
    // A partition has one reader, however many consumers its group has.
    for (List<String> read : isShared ? List.of(topics) : topics.stream().map(List::of).toList()) {
      var consumer = consumer(read);
      threads.add(new Thread(() -> consume(consumer)));
    }
    List<KafkaProducer<byte[], byte[]>> producers = new ArrayList<>();
    for (int index = 0; index < number("--producers"); index++) {
      if (index == 0 || !isShared) {
        producers.add(producer());
      }
      // Waits until the topic takes records.
      producers.get(index % producers.size()).send(record(index)).get();
    }
    int leader = producers.get(0).partitionsFor(topics.get(0)).get(0).leader().id();
    long started = System.nanoTime();
    IntStream.range(0, number("--producers")).forEach(index ->
        threads.add(new Thread(() -> produce(producers.get(index % producers.size()), index, started))));
    threads.forEach(Thread::start);
    String figures = measure(leader);
    isRunning = false;
    for (Thread thread : threads) {
      thread.join();
    }
    // Closing waits for the records in flight, so a gap that has begun counts in full.
    producers.forEach(KafkaProducer::close);
    synchronized (this) {
      System.out.printf(Locale.ROOT, "{%s, \"gap_ms_max\": %f}%n", figures, gapMax / 1e6);
    }
    admin.deleteTopics(topics).all().get();
  }

  private String measure(int leader) throws Exception {
    TimeUnit.SECONDS.sleep(number("--warmup"));
    long begun = System.nanoTime();
    synchronized (this) {
      latencies.reset();
      received.set(0);
      lastConfirm = begun;
      gapMax = 0;
    }
    System.out.println("begin " + leader);
    if (options.containsKey("--until-input")) {
      INPUT.readLine();
    } else {
      TimeUnit.SECONDS.sleep(number("--seconds"));
    }
    synchronized (this) {
      double seconds = (double) (System.nanoTime() - begun) / SECOND;
      System.out.println("end");
      return String.format(
          Locale.ROOT,
          "\"confirmed_per_s\": %f, \"received_per_s\": %f, \"confirm_ms\": {\"p50\": %f, \"p99\": %f}",
          latencies.getTotalCount() / seconds,
          received.get() / seconds,
          latencies.getValueAtPercentile(50) / 1e6,
          latencies.getValueAtPercentile(99) / 1e6);
    }
  }

  private KafkaProducer<byte[], byte[]> producer() {
    Map<String, Object> settings = new HashMap<>(prefixed(PRODUCER_OPTION));
    settings.put("bootstrap.servers", servers);
    return new KafkaProducer<>(settings, new ByteArraySerializer(), new ByteArraySerializer());
  }

  private ProducerRecord<byte[], byte[]> record(int producer) {
    return new ProducerRecord<>(topics.get(producer % topics.size()), new byte[number("--size")]);
  }

  private void produce(KafkaProducer<byte[], byte[]> producer, int index, long started) {
    var record = record(index);
    var window = new Semaphore(number("--window"));
    long step = options.containsKey("--rate") ? SECOND / number("--rate") : 0;
    long interval = step * number("--producers");
    for (long due = started + step * index; isRunning; due += interval) {
      window.acquireUninterruptibly();
      while (step > 0 && due - System.nanoTime() > 0) {
        LockSupport.parkNanos(due - System.nanoTime());
      }
      long from = step > 0 ? due : System.nanoTime();
      producer.send(record, (stored, error) -> {
        if (error != null) {
          fail(error);
        }
        confirmed(from);
        window.release();
      });
    }
  }

  private synchronized void confirmed(long from) {
    long now = System.nanoTime();
    latencies.recordValue(now - from);
    gapMax = Math.max(gapMax, now - lastConfirm);
    lastConfirm = now;
  }

  private KafkaConsumer<byte[], byte[]> consumer(List<String> read) {
    Map<String, Object> settings = Map.of(
        "bootstrap.servers", servers,
        "group.id", read.get(0),
        "enable.auto.commit", false,
        "auto.offset.reset", "earliest",
        "max.poll.records", 10_000);
    var consumer = new KafkaConsumer<>(settings, new ByteArrayDeserializer(), new ByteArrayDeserializer());
    consumer.assign(read.stream().map(topic -> new TopicPartition(topic, 0)).toList());
    // Finds the coordinator and the leaders before the load begins.
    consumer.assignment().forEach(consumer::position);
    return consumer;
  }

  /** Commits stand for acks. One is in flight at a time, and covers all that was read before it. */
  private void consume(KafkaConsumer<byte[], byte[]> consumer) {
    var isCommitting = new AtomicBoolean();
    try (consumer) {
      while (isRunning) {
        var records = consumer.poll(Duration.ofMillis(200));
        received.addAndGet(records.count());
        if (!records.isEmpty() && !isCommitting.getAndSet(true)) {
          consumer.commitAsync((offsets, error) -> isCommitting.set(false));
        }
      }
    }
  }

  private int number(String option) {
    return Integer.parseInt(options.get(option));
  }

  private Map<String, String> prefixed(String prefix) {
    Map<String, String> found = new HashMap<>();
    options.forEach((option, value) -> {
      if (option.startsWith(prefix)) {
        found.put(option.substring(prefix.length()), value);
      }
    });
    return found;
  }
}
