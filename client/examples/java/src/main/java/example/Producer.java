package example;

import io.grpc.StatusRuntimeException;
import java.security.SecureRandom;
import java.util.Deque;
import java.util.Set;
import java.util.concurrent.ConcurrentLinkedDeque;
import skein.broker.v1.BrokerOuterClass.SendRequest;
import skein.broker.v1.MessageOuterClass.Message;
import skein.broker.v1.MessageOuterClass.MessageBatch;

/**
 * Publishes to one queue or topic. Thread-safe.
 *
 * <p>A producer_id allows one Send at a time, since concurrent calls overtake each other. So each call borrows an id.
 */
final class Producer {
    private record Identity(long id, long sequence) {}

    private final Deque<Identity> idle = new ConcurrentLinkedDeque<>();
    private final SecureRandom random = new SecureRandom();
    private final Cluster cluster;
    private final String queue;

    Producer(Cluster cluster, String queue) {
        this.cluster = cluster;
        this.queue = queue;
    }

    /** Returns once the message is stored. After an exception, it may or may not be stored. */
    void send(Message message) throws InterruptedException {
        var next = idle.poll();
        if (next != null) {
            try {
                sendAs(next, message);
                return;
            } catch (StatusRuntimeException error) {
                // Queues forget idle ids, and a partitioned queue takes each id once. Both need a new id.
                if (!Set.of("PRODUCER_FORGOTTEN", "PARTITIONED").contains(Cluster.reason(error))) {
                    throw error;
                }
            }
        }
        sendAs(new Identity(random.nextLong() | 1, 1), message); // The id 0 would turn deduplication off.
    }

    private void sendAs(Identity as, Message message) throws InterruptedException {
        var request = SendRequest.newBuilder()
                .setQueue(queue)
                .setProducerId(as.id())
                .setSequence(as.sequence())
                .setBatch(MessageBatch.newBuilder().addMessages(message))
                .build();
        cluster.call(broker -> broker.send(request));
        // After an exception the id is dropped, because its next sequence is unknown.
        idle.push(new Identity(as.id(), as.sequence() + 1));
    }
}
