"""The loyalty service, written for Kafka."""

import os

from confluent_kafka import Consumer, KafkaException

from loyalty import credit

consumer = Consumer(
    {
        "bootstrap.servers": os.environ.get("KAFKA_SERVERS", "127.0.0.1:9092"),
        "group.id": "loyalty-kafka",
        "auto.offset.reset": "earliest",
    }
)
consumer.subscribe(["orders"])
while True:
    for record in consumer.consume(timeout=1):
        if record.error():
            raise KafkaException(record.error())
        print("[loyalty/kafka]", credit(record.value() or b""))
