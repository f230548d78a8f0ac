package apps;

import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;
import org.springframework.amqp.client.AmqpClient;
import org.springframework.amqp.client.annotation.AmqpListener;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.amqp.rabbitmq.autoconfigure.AmqpRabbitAutoConfiguration;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;

/** An application on spring-boot-starter-amqp, which uses Qpid ProtonJ2. */
@EnableAutoConfiguration(exclude = AmqpRabbitAutoConfiguration.class)
public class GenericStarter {
    /** More than a listener's initial credit. */
    private static final int QUESTIONS = 120;

    private static final BlockingQueue<String> heard = new LinkedBlockingQueue<>();

    public static void main(String[] arguments) {
        Check.exitAfter(() -> {
            try (var context = SpringApplication.run(GenericStarter.class)) {
                use(context.getBean(AmqpClient.class));
            }
        });
    }

    private static void use(AmqpClient client) throws Exception {
        var large = "0123456789".repeat(30_000);
        Check.equal("a send", true, client.to("/queues/answers").body(large).send().get());
        Check.equal("several frames", true, large.equals(client.from("answers").receiveAndConvert().get()));

        var sent = new StringBuilder();
        for (int number = 0; number < QUESTIONS; number++) {
            client.to("/queues/questions").body(number + " ").send().get();
            sent.append(number).append(" ");
        }
        var received = new StringBuilder();
        for (int number = 0; number < QUESTIONS; number++) {
            received.append(heard.take());
        }
        Check.equal("the listener's messages", sent.toString(), received.toString());
    }

    @AmqpListener(addresses = "/queues/questions")
    void hear(String question) {
        heard.add(question);
    }
}
