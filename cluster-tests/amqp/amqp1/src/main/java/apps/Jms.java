package apps;

import jakarta.jms.Connection;
import jakarta.jms.JMSException;
import jakarta.jms.Queue;
import jakarta.jms.Session;
import jakarta.jms.StreamMessage;
import java.util.Map;
import java.util.Random;
import java.util.UUID;
import org.apache.qpid.jms.JmsConnectionFactory;
import org.apache.qpid.jms.JmsQueue;

/** The part of JMS that works through Qpid JMS, and the refusal of the rest. */
public class Jms {
    private static final Queue QUEUE = new JmsQueue("jms");

    public static void main(String[] arguments) {
        Check.exitAfter(() -> {
            try (var connection = new JmsConnectionFactory("amqp://localhost:5672").createConnection()) {
                connection.start();
                bodies(connection.createSession());
                redelivery(connection);
                Check.refused("a transacted session", "transaction.*not-implemented",
                        () -> connection.createSession(Session.SESSION_TRANSACTED));
                // RabbitMQ accepts both a selector, which it ignores, and a browser.
                if (arguments[0].equals("skein")) {
                    refusals(connection);
                }
                requestAndReply(connection.createSession());
            }
        });
    }

    private static void bodies(Session session) throws JMSException {
        var producer = session.createProducer(QUEUE);
        var consumer = session.createConsumer(QUEUE);
        // Both drain the link, and wait for the broker's answer.
        Check.equal("a receive that times out", null, consumer.receive(10));
        Check.equal("a receive that does not wait", null, consumer.receiveNoWait());

        producer.send(session.createTextMessage("grüße"));
        Check.equal("text", "grüße", consumer.receive().getBody(String.class));

        var large = new byte[1_500_000];
        new Random(1).nextBytes(large);
        var bytes = session.createBytesMessage();
        bytes.writeBytes(large);
        producer.send(bytes);
        Check.equal("bytes in several frames", large, consumer.receive().getBody(byte[].class));

        var map = session.createMapMessage();
        map.setShort("count", (short) 7);
        producer.send(map);
        Check.equal("a map", Map.of("count", (short) 7), consumer.receive().getBody(Map.class));

        var stream = session.createStreamMessage();
        stream.writeChar('c');
        producer.send(stream);
        Check.equal("a stream", 'c', ((StreamMessage) consumer.receive()).readObject());

        producer.send(session.createObjectMessage(new UUID(1, 2)));
        Check.equal("an object", new UUID(1, 2), consumer.receive().getBody(UUID.class));

        var empty = session.createTextMessage();
        empty.setFloatProperty("weight", 1.5f);
        producer.send(empty);
        var received = consumer.receive();
        Check.equal("a null body", null, received.getBody(Object.class));
        Check.equal("a property", 1.5f, received.getObjectProperty("weight"));
        Check.equal("the id", empty.getJMSMessageID(), received.getJMSMessageID());
        session.close();
    }

    private static void redelivery(Connection connection) throws JMSException {
        try (var session = connection.createSession(Session.CLIENT_ACKNOWLEDGE)) {
            session.createProducer(QUEUE).send(session.createTextMessage("twice"));
            Check.equal("a first delivery", false, session.createConsumer(QUEUE).receive().getJMSRedelivered());
        }
        try (var session = connection.createSession()) {
            var again = session.createConsumer(QUEUE).receive();
            Check.equal("an unacked message", "twice", again.getBody(String.class));
            Check.equal("a redelivery", true, again.getJMSRedelivered());
        }
    }

    private static void refusals(Connection connection) throws JMSException {
        try (var session = connection.createSession()) {
            Check.refused("a selector", "selector|filter", () -> session.createConsumer(QUEUE, "weight > 1"));
            Check.refused("a browser", "not-implemented",
                    () -> session.createBrowser(QUEUE).getEnumeration().hasMoreElements());
        }
    }

    private static void requestAndReply(Session session) throws JMSException {
        var replies = session.createTemporaryQueue();
        var producer = session.createProducer(null);
        var request = session.createTextMessage("ping");
        request.setJMSReplyTo(replies);
        session.createProducer(QUEUE).send(request);

        var received = session.createConsumer(QUEUE).receive();
        var reply = session.createTextMessage("pong");
        reply.setJMSCorrelationID(received.getJMSMessageID());
        producer.send(received.getJMSReplyTo(), reply);
        try (var consumer = session.createConsumer(replies)) {
            Check.equal("a reply", request.getJMSMessageID(), consumer.receive().getJMSCorrelationID());
        }
        replies.delete();
        session.close();
    }
}
