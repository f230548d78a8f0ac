package apps;

import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.atomic.AtomicBoolean;
import org.springframework.amqp.AmqpRejectAndDontRequeueException;
import org.springframework.amqp.ImmediateRequeueAmqpException;
import org.springframework.amqp.core.BindingBuilder;
import org.springframework.amqp.core.Declarables;
import org.springframework.amqp.core.QueueBuilder;
import org.springframework.amqp.core.TopicExchange;
import org.springframework.amqp.rabbit.annotation.RabbitListener;
import org.springframework.amqp.rabbitmq.client.RabbitAmqpTemplate;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.amqp.autoconfigure.AmqpAutoConfiguration;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.context.annotation.Bean;

/** An application on spring-boot-starter-amqp-rabbitmq, which uses RabbitMQ's Java client. */
@EnableAutoConfiguration(exclude = AmqpAutoConfiguration.class)
public class RabbitStarter {
    private static final BlockingQueue<String> shipped = new LinkedBlockingQueue<>();
    private static final AtomicBoolean hasFailed = new AtomicBoolean();

    public static void main(String[] arguments) {
        Check.exitAfter(() -> {
            try (var context = SpringApplication.run(RabbitStarter.class)) {
                use(context.getBean(RabbitAmqpTemplate.class));
            }
        });
    }

    private static void use(RabbitAmqpTemplate template) throws Exception {
        for (var order : new String[] {"plain", "flaky"}) {
            Check.equal("a publish", true, template.convertAndSend("shop", "order.new", order).get());
            Check.equal("a " + order + " order", order, shipped.take());
        }
        template.convertAndSend("shop", "order.new", "invalid").get();
        Check.equal("a dead letter", "invalid", template.receiveAndConvert("refused").get());
        Check.refused("an unroutable publish", "nack", () -> template.convertAndSend("shop", "none", "x").get());
        Check.equal("a reply", "price of tea", template.convertSendAndReceive("prices", "tea").get());
        Check.equal("repeated orders", null, shipped.poll());
    }

    @Bean
    Declarables topology() {
        var shop = new TopicExchange("shop");
        var orders = QueueBuilder.durable("orders").quorum().deadLetterExchange("shop").deadLetterRoutingKey("refused")
                .build();
        var refused = QueueBuilder.durable("refused").build();
        return new Declarables(shop, orders, refused, QueueBuilder.durable("prices").build(),
                BindingBuilder.bind(orders).to(shop).with("order.*"),
                BindingBuilder.bind(refused).to(shop).with("refused"));
    }

    @RabbitListener(queues = "orders")
    void ship(String order) {
        if (order.equals("invalid")) {
            throw new AmqpRejectAndDontRequeueException("rejected on purpose");
        }
        if (order.equals("flaky") && !hasFailed.getAndSet(true)) {
            throw new ImmediateRequeueAmqpException("requeued on purpose");
        }
        shipped.add(order);
    }

    @RabbitListener(queues = "prices")
    String price(String item) {
        return "price of " + item;
    }
}
