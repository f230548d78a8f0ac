package example;

import com.google.protobuf.ByteString;
import com.google.protobuf.TextFormat;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.ExecutorCompletionService;
import java.util.concurrent.Executors;
import skein.broker.v1.MessageOuterClass.Message;

/** Publishes the lines of its input, or prints the messages of a queue, with 20 concurrent handlers. */
public final class Main {
    private static final int HANDLERS = 20;

    public static void main(String[] args) throws InterruptedException {
        var servers = System.getenv().getOrDefault("SKEIN_SERVERS", "127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103");
        try (var cluster = new Cluster(servers.split(","))) {
            if (args.length == 2 && args[0].equals("produce")) {
                var producer = new Producer(cluster, args[1]);
                var lines = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
                concurrently(() -> {
                    for (String line; (line = lines.readLine()) != null; ) {
                        producer.send(Message.newBuilder().setBody(ByteString.copyFromUtf8(line)).build());
                    }
                    return null;
                });
            } else if (args.length == 3 && args[0].equals("work")) {
                concurrently(new Worker(cluster, args[1], args[2], Main::handle));
            } else {
                System.err.println("usage: produce QUEUE | work QUEUE GROUP");
                System.exit(1);
            }
        } catch (ExecutionException error) {
            System.err.println(error.getCause());
            System.exit(1);
        }
    }

    private static void concurrently(Callable<Void> task) throws InterruptedException, ExecutionException {
        var threads = Executors.newFixedThreadPool(HANDLERS);
        try {
            var tasks = new ExecutorCompletionService<Void>(threads);
            for (int i = 0; i < HANDLERS; i++) {
                tasks.submit(task);
            }
            for (int i = 0; i < HANDLERS; i++) {
                tasks.take().get();
            }
        } finally {
            threads.shutdownNow();
        }
    }

    private static void handle(Message message) {
        if (message.getBody().isEmpty()) {
            throw new IllegalArgumentException("the message is empty");
        }
        System.out.println('"' + TextFormat.escapeBytes(message.getBody()) + '"');
    }
}
