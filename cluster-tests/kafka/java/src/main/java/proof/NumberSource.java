package proof;

import java.util.List;
import java.util.Map;
import org.apache.kafka.common.config.ConfigDef;
import org.apache.kafka.connect.connector.Task;
import org.apache.kafka.connect.data.Schema;
import org.apache.kafka.connect.source.SourceConnector;
import org.apache.kafka.connect.source.SourceRecord;
import org.apache.kafka.connect.source.SourceTask;

/** A connector that counts into the topic "numbers", and goes on from its stored offset. */
public final class NumberSource extends SourceConnector {
  @Override
  public void start(Map<String, String> settings) {}

  @Override
  public List<Map<String, String>> taskConfigs(int tasks) {
    return List.of(Map.of());
  }

  @Override
  public String version() {
    return "1";
  }

  @Override
  public Class<? extends Task> taskClass() {
    return Counter.class;
  }

  @Override
  public ConfigDef config() {
    return new ConfigDef();
  }

  @Override
  public void stop() {}

  /** Its only task. */
  public static final class Counter extends SourceTask {
    private static final Map<String, String> PARTITION = Map.of("source", "counter");
    private static final long PAUSE_MS = 10;
    private long next;

    @Override
    public void start(Map<String, String> settings) {
      Map<String, Object> stored = context.offsetStorageReader().offset(PARTITION);
      next = stored == null ? 0 : (Long) stored.get("next");
    }

    @Override
    public List<SourceRecord> poll() throws InterruptedException {
      Thread.sleep(PAUSE_MS);
      String number = Long.toString(next++);
      return List.of(new SourceRecord(PARTITION, Map.of("next", next), "numbers", Schema.STRING_SCHEMA, number));
    }

    @Override
    public String version() {
      return "1";
    }

    @Override
    public void stop() {}
  }
}
