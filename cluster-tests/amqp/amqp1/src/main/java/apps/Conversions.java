package apps;

import com.rabbitmq.client.AMQP.BasicProperties;
import com.rabbitmq.client.Channel;
import com.rabbitmq.client.ConnectionFactory;
import com.rabbitmq.client.GetResponse;
import com.rabbitmq.client.LongString;
import java.io.PrintStream;
import java.util.Date;
import java.util.HexFormat;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;
import java.util.UUID;
import org.apache.qpid.protonj2.client.AdvancedMessage;
import org.apache.qpid.protonj2.client.Client;
import org.apache.qpid.protonj2.client.Message;
import org.apache.qpid.protonj2.client.Receiver;
import org.apache.qpid.protonj2.client.Sender;
import org.apache.qpid.protonj2.types.Binary;
import org.apache.qpid.protonj2.types.Symbol;
import org.apache.qpid.protonj2.types.UnsignedInteger;
import org.apache.qpid.protonj2.types.UnsignedLong;
import org.apache.qpid.protonj2.types.messaging.AmqpSequence;
import org.apache.qpid.protonj2.types.messaging.Data;

/** Sends messages between AMQP 1.0 and 0-9-1, and writes each field that arrives to conversions.txt. */
public record Conversions(Channel channel, PrintStream out) {
    private static final String QUEUE = "converted";
    private static final byte[] BYTES = {1, -1};
    private static final Date TIME = new Date(1_700_000_000_123L);
    private static final UUID ID = new UUID(1, 2);
    private static final Map<String, Object> VALUES = Map.of("string", "text", "boolean", true, "byte", (byte) -1,
            "short", (short) -2, "int", -3, "long", -4L, "float", 1.5f, "double", 2.5, "time", TIME, "bytes", BYTES);

    public static void main(String[] arguments) {
        Check.exitAfter(() -> {
            try (var old = new ConnectionFactory().newConnection();
                    var connection = Client.create().connect("localhost", 5672);
                    var out = new PrintStream("conversions.txt")) {
                var conversions = new Conversions(old.createChannel(), out);
                conversions.to091(connection.openSender("/queues/" + QUEUE));
                conversions.from091(connection.openReceiver("/queues/" + QUEUE));
            }
        });
    }

    private void to091(Sender sender) throws Exception {
        to091(sender, "properties", Message.create(BYTES).durable(true).priority((byte) 7).timeToLive(600_000)
                .messageId("id").correlationId("other").replyTo("/queues/a%20b").subject("subject").groupId("group")
                .contentType("text/plain").contentEncoding("gzip").creationTime(TIME.getTime()));
        to091(sender, "typed ids", Message.create(BYTES).messageId(ID).correlationId(UnsignedLong.valueOf(7)));
        to091(sender, "binary id", Message.create(BYTES).durable(false).messageId(new Binary(BYTES)));
        var headers = Message.create(BYTES).annotation("x-list", List.of(1, "a")).annotation("x-map", Map.of("a", 1))
                .property("symbol", Symbol.valueOf("name")).property("uint", UnsignedInteger.valueOf(5));
        for (var entry : VALUES.entrySet()) {
            headers.property(entry.getKey(), entry.getValue());
        }
        to091(sender, "headers", headers.property("bytes", new Binary("raw".getBytes())));
        to091(sender, "value", Message.create("text"));
        to091(sender, "sequence", AdvancedMessage.create().addBodySection(new AmqpSequence<>(List.of(1))));
        to091(sender, "two data sections",
                AdvancedMessage.create().addBodySection(new Data(BYTES)).addBodySection(new Data(BYTES)));
    }

    private void to091(Sender sender, String name, Message<?> message) throws Exception {
        sender.send(message).awaitAccepted();
        GetResponse got = channel.basicGet(QUEUE, true);
        var found = got.getProps();
        var title = "to 0-9-1, " + name;
        write(title, "body", got.getBody(), "delivery-mode", found.getDeliveryMode(), "priority", found.getPriority(),
                "expiration", found.getExpiration(), "message-id", found.getMessageId(),
                "correlation-id", found.getCorrelationId(), "reply-to", found.getReplyTo(), "type", found.getType(),
                "content-type", found.getContentType(), "content-encoding", found.getContentEncoding(),
                "timestamp", found.getTimestamp(), "app-id", found.getAppId());
        if (found.getHeaders() != null) {
            new TreeMap<>(found.getHeaders()).forEach((key, value) -> write(title, "header " + key, value));
        }
    }

    private void from091(Receiver receiver) throws Exception {
        from091(receiver, "properties", BYTES, new BasicProperties.Builder().deliveryMode(2).priority(7)
                .expiration("600000").messageId("urn:uuid:" + ID).correlationId("other").replyTo("a b").type("kind")
                .appId("app").contentType("text/plain").contentEncoding("gzip").timestamp(TIME));
        var headers = new TreeMap<>(VALUES);
        headers.putAll(Map.of("list", List.of(1), "x-list", List.of(1, "a"), "x-map", Map.of("a", 1)));
        from091(receiver, "headers", BYTES, new BasicProperties.Builder().headers(headers));
        var value = HexFormat.of().parseHex("005377a10474657874");
        from091(receiver, "value", value, new BasicProperties.Builder().type("amqp-1.0"));
    }

    private void from091(Receiver receiver, String name, byte[] body, BasicProperties.Builder sent) throws Exception {
        channel.basicPublish("", QUEUE, sent.build(), body);
        var found = receiver.receive().message();
        var title = "from 0-9-1, " + name;
        write(title, "body", found.body(), "durable", found.durable(), "priority", found.priority(),
                "ttl", found.timeToLive(), "first-acquirer", found.firstAcquirer(), "message-id", found.messageId(),
                "correlation-id", found.correlationId(), "reply-to", found.replyTo(), "subject", found.subject(),
                "content-type", found.contentType(), "content-encoding", found.contentEncoding(),
                "creation-time", found.creationTime(), "group-id", found.groupId());
        var entries = new TreeMap<String, Object>();
        found.forEachAnnotation((key, value) -> entries.put("annotation " + key, value));
        found.forEachProperty((key, value) -> entries.put("property " + key, value));
        entries.forEach((key, value) -> write(title, key, value));
    }

    private void write(String title, Object... namesAndValues) {
        for (int at = 0; at < namesAndValues.length; at += 2) {
            if (namesAndValues[at + 1] != null) {
                out.println(title + ": " + namesAndValues[at] + " = " + show(namesAndValues[at + 1]));
            }
        }
    }

    private static String show(Object value) {
        if (value instanceof String || value instanceof LongString) {
            return "'" + value + "'";
        }
        if (value instanceof byte[] bytes) {
            return "0x" + HexFormat.of().formatHex(bytes);
        }
        return value.getClass().getSimpleName() + " " + (value instanceof Date date ? date.toInstant() : value);
    }
}
