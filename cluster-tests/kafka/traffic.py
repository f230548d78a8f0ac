"""A producer of numbered records that keeps running while a test changes the consumers or the cluster."""

import threading

from confluent_kafka import KafkaError, Message, Producer

TOPIC = "orders"
PARTITIONS = 6


class Traffic:
    """Sends about 20 records a second, to each partition in turn. The numbers go on after a restart."""

    def __init__(self) -> None:
        self.sent = 0
        self.confirmed = 0
        self.stopping = threading.Event()

    def start(self, servers: str) -> None:
        self.stopping.clear()
        self.thread = threading.Thread(target=self.send, args=(servers,), daemon=True)
        self.thread.start()

    def stop(self) -> None:
        self.stopping.set()
        self.thread.join()
        if self.confirmed != self.sent:
            raise RuntimeError(f"only {self.confirmed} of {self.sent} records were confirmed")

    def send(self, servers: str) -> None:
        producer = Producer({"bootstrap.servers": servers, "enable.idempotence": True, "log_level": 2})
        while not self.stopping.wait(0.05):
            producer.produce(TOPIC, str(self.sent), partition=self.sent % PARTITIONS, on_delivery=self.count)
            self.sent += 1
            producer.poll(0)
        producer.flush()

    def count(self, error: KafkaError | None, _: Message) -> None:
        self.confirmed += error is None
