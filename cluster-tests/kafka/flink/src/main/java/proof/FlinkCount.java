package proof;

import java.nio.file.Path;
import java.util.Locale;
import org.apache.flink.api.common.eventtime.WatermarkStrategy;
import org.apache.flink.api.common.serialization.SimpleStringSchema;
import org.apache.flink.api.common.typeinfo.Types;
import org.apache.flink.api.java.tuple.Tuple2;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.connector.base.DeliveryGuarantee;
import org.apache.flink.connector.kafka.sink.KafkaRecordSerializationSchema;
import org.apache.flink.connector.kafka.sink.KafkaSink;
import org.apache.flink.connector.kafka.sink.TransactionNamingStrategy;
import org.apache.flink.connector.kafka.source.KafkaSource;
import org.apache.flink.streaming.api.datastream.DataStream;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;

/** Counts words with Flink, exactly once, into one topic for each way of naming transactions. */
public final class FlinkCount {
  private FlinkCount() {}

  /** Takes the servers, and perhaps a checkpoint to restore. */
  public static void main(String[] arguments) throws Exception {
    Configuration settings = new Configuration();
    settings.setString("execution.checkpointing.interval", "500 ms");
    settings.setString("execution.checkpointing.dir", Path.of("checkpoints").toUri().toString());
    // A restart would hide an error that a change of leader has caused.
    settings.setString("restart-strategy.type", "none");
    if (arguments.length > 1) {
      settings.setString("execution.state-recovery.path", arguments[1]);
    }
    var job = StreamExecutionEnvironment.createLocalEnvironment(2, settings);
    KafkaSource<String> words =
        KafkaSource.<String>builder()
            .setBootstrapServers(arguments[0])
            .setTopics("words")
            .setGroupId("flink")
            .setProperty("isolation.level", "read_committed")
            .setValueOnlyDeserializer(new SimpleStringSchema())
            .build();
    DataStream<String> counts =
        job.fromSource(words, WatermarkStrategy.noWatermarks(), "words")
            .map(word -> Tuple2.of(word, 1L), Types.<Tuple2<String, Long>>TUPLE(Types.STRING, Types.LONG))
            .keyBy(pair -> pair.f0)
            .sum(1)
            .map(pair -> pair.f0 + " " + pair.f1);
    counts.sinkTo(sink(arguments[0], TransactionNamingStrategy.INCREMENTING));
    counts.sinkTo(sink(arguments[0], TransactionNamingStrategy.POOLING));
    job.execute();
  }

  private static KafkaSink<String> sink(String servers, TransactionNamingStrategy naming) {
    String topic = naming.name().toLowerCase(Locale.ROOT);
    var records = KafkaRecordSerializationSchema.<String>builder().setTopic(topic);
    return KafkaSink.<String>builder()
        .setBootstrapServers(servers)
        .setRecordSerializer(records.setValueSerializationSchema(new SimpleStringSchema()).build())
        .setDeliveryGuarantee(DeliveryGuarantee.EXACTLY_ONCE)
        .setTransactionalIdPrefix(topic)
        .setTransactionNamingStrategy(naming)
        .build();
  }
}
