package company;

import com.rabbitmq.client.impl.DefaultCredentialsRefreshService.DefaultCredentialsRefreshServiceBuilder;
import com.rabbitmq.client.impl.OAuth2ClientCredentialsGrantCredentialsProvider.OAuth2ClientCredentialsGrantCredentialsProviderBuilder;
import java.util.concurrent.TimeUnit;
import javax.net.ssl.SSLContext;
import org.springframework.amqp.AmqpException;
import org.springframework.amqp.rabbit.connection.CachingConnectionFactory;
import org.springframework.amqp.rabbit.connection.CorrelationData;
import org.springframework.amqp.rabbit.core.RabbitTemplate;

/** Publishes numbers with Spring AMQP, and reports as the services of publishers.py do. */
public class Publisher {
    public static void main(String[] arguments) throws Exception {
        var connections = new CachingConnectionFactory();
        var rabbit = connections.getRabbitConnectionFactory();
        rabbit.useSslProtocol(SSLContext.getDefault());
        rabbit.enableHostnameVerification();
        rabbit.setUri("amqps://mq.example.org");
        rabbit.setCredentialsProvider(new OAuth2ClientCredentialsGrantCredentialsProviderBuilder()
            .tokenEndpointUri("https://id.example.org/token").clientId("spring").clientSecret("secret")
            .grantType("client_credentials").parameter("scope", "orders").build());
        rabbit.setCredentialsRefreshService(new DefaultCredentialsRefreshServiceBuilder().build());
        connections.setPublisherConfirmType(CachingConnectionFactory.ConfirmType.CORRELATED);
        connections.addConnectionListener(connection -> System.out.println("connected"));
        var template = new RabbitTemplate(connections);
        for (int number = 0; ; Thread.sleep(50)) {
            if (publish(template, number)) {
                System.out.println("confirmed " + number++);
            }
        }
    }

    /** Returns false if the connection was lost. */
    private static boolean publish(RabbitTemplate template, int number) throws Exception {
        var sent = new CorrelationData();
        try {
            template.convertAndSend("", "orders.spring", "" + number, sent);
        } catch (AmqpException lost) {
            System.out.println("interrupted: " + lost);
            return false;
        }
        var confirm = sent.getFuture().get(60, TimeUnit.SECONDS);
        if (!confirm.isAck()) {
            // Spring gives a reason to the nacks that it generates for a closed channel.
            System.out.println(confirm.getReason() == null ? "failed: nack" : "interrupted: " + confirm.getReason());
        }
        return confirm.isAck();
    }
}
