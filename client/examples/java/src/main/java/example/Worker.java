package example;

import java.util.concurrent.Callable;
import java.util.function.Consumer;
import skein.broker.v1.BrokerOuterClass.ReceiveRequest;
import skein.broker.v1.BrokerOuterClass.SettleRequest;
import skein.broker.v1.BrokerOuterClass.TokenNack;
import skein.broker.v1.MessageOuterClass.Message;

/** Handles one message at a time, until it is interrupted or a call fails. A message may come more than once. */
record Worker(Cluster cluster, String queue, String group, Consumer<Message> handler) implements Callable<Void> {
    private static final int WAIT_MS = 2000; // Well below the timeout of an attempt.

    @Override
    public Void call() throws InterruptedException {
        var receive = ReceiveRequest.newBuilder().setQueue(queue).setGroup(group).setWaitMs(WAIT_MS).build();
        while (true) {
            for (var delivery : cluster.call(broker -> broker.receive(receive)).getMessagesList()) {
                var settle = SettleRequest.newBuilder().setQueue(queue).setGroup(group);
                try {
                    handler.accept(delivery.getMessage());
                    settle.addAcks(delivery.getLeaseToken());
                } catch (RuntimeException error) {
                    System.err.printf("offset %d failed: %s%n", delivery.getOffset(), error);
                    settle.addNacks(TokenNack.newBuilder().setLeaseToken(delivery.getLeaseToken()));
                }
                for (var failure : cluster.call(broker -> broker.settle(settle.build())).getFailuresList()) {
                    System.err.printf("offset %d may come again: %s%n", delivery.getOffset(), failure.getMessage());
                }
            }
        }
    }
}
