"""The search service, written for RabbitMQ."""

import os

import pika

url = os.environ.get("AMQP_URL", "amqp://guest:guest@127.0.0.1:5672/%2F")
with pika.BlockingConnection(pika.URLParameters(url)) as connection:
    channel = connection.channel()
    for method, _properties, body in channel.consume("search"):
        print(f"[search/pika] indexed {method.routing_key}: {body.decode()}")
        channel.basic_ack(method.delivery_tag)
