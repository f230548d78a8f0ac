package example;

import io.grpc.Deadline;
import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;
import io.grpc.ManagedChannel;
import io.grpc.Metadata;
import io.grpc.StatusRuntimeException;
import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.TimeUnit;
import java.util.function.Function;
import skein.broker.v1.BrokerGrpc;

/** Makes calls on whichever node answers. Thread-safe. */
final class Cluster implements AutoCloseable {
    private static final int ATTEMPT_TIMEOUT_S = 5; // A frozen node never answers.
    private static final int RETRY_TIMEOUT_S = 60;
    private static final int RETRY_PAUSE_MS = 100;
    private static final int RESPONSE_BYTES = 26 << 20; // Messages from AMQP can exceed gRPC's default of 4 MiB.
    private static final Metadata.Key<String> REASON =
            Metadata.Key.of("skein-reason", Metadata.ASCII_STRING_MARSHALLER);
    // A lost connection or a timeout has no reason.
    private static final Set<String> RETRYABLE = Set.of(
            "", "NO_LEADER", "NOT_LEADER", "OUTCOME_UNKNOWN", "SHUTTING_DOWN",
            "OVER_BUDGET", "DISK_FULL", "BUSY", "CONSUMER_STALLED");

    private final List<ManagedChannel> nodes = new ArrayList<>();
    private volatile int preferred;

    /** Takes the nodes as host:port. */
    Cluster(String... servers) {
        for (var server : servers) {
            var channel = Grpc.newChannelBuilder(server, InsecureChannelCredentials.create());
            nodes.add(channel.maxInboundMessageSize(RESPONSE_BYTES).build());
        }
    }

    /** Makes the same call on one node after another, until it succeeds, is refused or runs out of time. */
    <T> T call(Function<BrokerGrpc.BrokerBlockingStub, T> rpc) throws InterruptedException {
        var deadline = Deadline.after(RETRY_TIMEOUT_S, TimeUnit.SECONDS);
        for (int node = preferred; ; node = (node + 1) % nodes.size()) {
            try {
                var broker = BrokerGrpc.newBlockingStub(nodes.get(node));
                T response = rpc.apply(broker.withDeadlineAfter(ATTEMPT_TIMEOUT_S, TimeUnit.SECONDS));
                preferred = node;
                return response;
            } catch (StatusRuntimeException error) {
                if (!RETRYABLE.contains(reason(error)) || deadline.isExpired()) {
                    throw error;
                }
                Thread.sleep(RETRY_PAUSE_MS);
            }
        }
    }

    static String reason(StatusRuntimeException error) {
        return Optional.ofNullable(error.getTrailers()).map(trailers -> trailers.get(REASON)).orElse("");
    }

    @Override
    public void close() {
        nodes.forEach(ManagedChannel::shutdownNow);
    }
}
