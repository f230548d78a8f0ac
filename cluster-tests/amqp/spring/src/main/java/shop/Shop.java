package shop;

import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.Map;
import java.util.Queue;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;
import org.springframework.amqp.AmqpRejectAndDontRequeueException;
import org.springframework.amqp.core.AmqpAdmin;
import org.springframework.amqp.core.BindingBuilder;
import org.springframework.amqp.core.Declarables;
import org.springframework.amqp.core.QueueBuilder;
import org.springframework.amqp.core.TopicExchange;
import org.springframework.amqp.rabbit.annotation.EnableRabbit;
import org.springframework.amqp.rabbit.annotation.RabbitListener;
import org.springframework.amqp.rabbit.config.SimpleRabbitListenerContainerFactory;
import org.springframework.amqp.rabbit.connection.CachingConnectionFactory;
import org.springframework.amqp.rabbit.connection.ConnectionFactory;
import org.springframework.amqp.rabbit.connection.CorrelationData;
import org.springframework.amqp.rabbit.core.RabbitAdmin;
import org.springframework.amqp.rabbit.core.RabbitTemplate;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.messaging.handler.annotation.Header;

/**
 * An ordinary Spring AMQP application: confirmed publishes, listeners, a retry loop through a dead-letter exchange, and
 * requests with direct replies. It runs until a file exists, and fails if it has noticed anything amiss.
 */
@Configuration
@EnableRabbit
public class Shop {
    private static final int ORDERS_AT_ONCE = 50;
    private static final Queue<String> faults = new ConcurrentLinkedQueue<>();
    private static final Set<String> attempts = ConcurrentHashMap.newKeySet();
    private static final Semaphore done = new Semaphore(0);
    private static String url;

    public static void main(String[] arguments) throws Exception {
        url = arguments[0];
        int orders = 0;
        try (var context = new AnnotationConfigApplicationContext(Shop.class)) {
            var template = new RabbitTemplate(context.getBean(ConnectionFactory.class));
            template.setMandatory(true);
            template.setReplyTimeout(60_000);
            System.out.println("started");
            while (faults.isEmpty() && !Files.exists(Path.of(arguments[1]))) {
                order(template, orders);
                orders += ORDERS_AT_ONCE;
                if (!("price of " + orders).equals(template.convertSendAndReceive("prices", "" + orders))) {
                    faults.add("a request got no reply, or another's");
                }
            }
            System.out.println(orders + " orders, " + attempts.size() + " attempts; faults: " + faults);
            System.exit(faults.isEmpty() && orders > 0 ? 0 : 1);
        }
    }

    private static void order(RabbitTemplate template, int first) throws Exception {
        for (int number = first; number < first + ORDERS_AT_ONCE; number++) {
            var sent = new CorrelationData();
            template.convertAndSend("shop", "order.created", "" + number, sent);
            if (!sent.getFuture().get(60, TimeUnit.SECONDS).isAck() || sent.getReturned() != null) {
                faults.add("order " + number + " was nacked or returned");
            }
        }
        if (!done.tryAcquire(ORDERS_AT_ONCE, 60, TimeUnit.SECONDS)) {
            faults.add("orders from " + first + " on are missing");
        }
    }

    /** Every tenth order fails twice, and comes back through the queue that lets it wait. */
    @RabbitListener(queues = "orders", concurrency = "2")
    public void ship(String order, @Header(name = "x-death", required = false) List<Map<String, ?>> deaths) {
        long failures = deaths == null ? 0 : (Long) deaths.get(0).get("count");
        if (!attempts.add(order + "/" + failures)) {
            faults.add("order " + order + " came twice");
        } else if (order.endsWith("0") && failures < 2) {
            throw new AmqpRejectAndDontRequeueException("try later");
        } else {
            done.release();
        }
    }

    @RabbitListener(queues = "prices")
    public String price(String item) {
        return "price of " + item;
    }

    @Bean
    ConnectionFactory connections() {
        var connections = new CachingConnectionFactory();
        connections.setUri(url);
        connections.setPublisherConfirmType(CachingConnectionFactory.ConfirmType.CORRELATED);
        connections.setPublisherReturns(true);
        connections.addChannelListener((channel, isTransactional) -> channel.addShutdownListener(cause -> {
            if (!cause.isInitiatedByApplication()) {
                faults.add(cause.getMessage());
            }
        }));
        return connections;
    }

    @Bean
    AmqpAdmin admin(ConnectionFactory connections) {
        return new RabbitAdmin(connections);
    }

    @Bean
    SimpleRabbitListenerContainerFactory rabbitListenerContainerFactory(ConnectionFactory connections) {
        var factory = new SimpleRabbitListenerContainerFactory();
        factory.setConnectionFactory(connections);
        factory.setErrorHandler(failure -> { });
        return factory;
    }

    @Bean
    Declarables topology() {
        var shop = new TopicExchange("shop");
        var orders = QueueBuilder.durable("orders").quorum().deadLetterExchange("").deadLetterRoutingKey("wait").build();
        var wait = QueueBuilder.durable("wait").ttl(50).deadLetterExchange("shop").deadLetterRoutingKey("order.again");
        var binding = BindingBuilder.bind(orders).to(shop).with("order.*");
        return new Declarables(shop, orders, wait.build(), QueueBuilder.durable("prices").build(), binding);
    }
}
