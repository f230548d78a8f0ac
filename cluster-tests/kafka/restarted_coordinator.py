"""Restarts the group coordinator of an exactly-once librdkafka worker, which must go on.

librdkafka drops a broker that is missing from Metadata, but may keep waiting for it in `send_offsets_to_transaction`.
"""

import sys
import time
from collections.abc import Callable

from confluent_kafka import Consumer, KafkaException, Producer
from confluent_kafka.admin import AdminClient

from apache import SERVERS, Kafka
from exactly_once import CLIENT, Output, create_topic
from harness import Skein, wait_until

GROUP = "workers"
RESTARTS = 6
INPUTS_PER_RESTART = 20
CALL_LIMIT_S = 20

# Enough for a transaction to time out, and for the group to rebalance.
PROGRESS_LIMIT_S = 90


def retry(call: Callable[[], object]) -> None:
    while True:
        try:
            call()
            return
        except KafkaException as failure:
            if not failure.args[0].retriable():
                raise


def work() -> None:
    """Copies each input in a transaction of its own."""
    consumer = Consumer({**CLIENT, "group.id": GROUP, "auto.offset.reset": "earliest", "enable.auto.commit": False})
    producer = Producer({**CLIENT, "transactional.id": "worker"})
    retry(lambda: producer.init_transactions(CALL_LIMIT_S))
    consumer.subscribe(["inputs"])

    def send_offsets() -> None:
        positions = consumer.position(consumer.assignment())
        producer.send_offsets_to_transaction(positions, consumer.consumer_group_metadata(), CALL_LIMIT_S)

    while True:
        message = consumer.poll(1)
        if message is None or message.error():
            continue
        producer.begin_transaction()
        producer.produce("results", message.value())
        print("sending offsets", flush=True)
        retry(send_offsets)
        print("committing", flush=True)
        retry(lambda: producer.commit_transaction(CALL_LIMIT_S))


def coordinator() -> int:
    admin = AdminClient({"bootstrap.servers": SERVERS})
    return int(admin.describe_consumer_groups([GROUP])[GROUP].result(PROGRESS_LIMIT_S).coordinator.id)


def run(cluster: Skein | Kafka, down_s: float) -> bool:
    """Each input has one result. Inputs arrive while the coordinator is down, and after it is back."""
    create_topic("inputs")
    results, feeder = Output("results"), Producer({**CLIENT, "enable.idempotence": True})
    inputs: list[str] = []

    def feed(pause_s: float) -> None:
        for _ in range(INPUTS_PER_RESTART):
            inputs.append(str(len(inputs)))
            feeder.produce("inputs", inputs[-1])
            time.sleep(pause_s)

    def has_all_results() -> bool:
        # A worker exits after an error that ends its transaction, and a supervisor starts it again.
        if "worker" not in cluster.running or cluster.running["worker"].poll() is not None:
            cluster.spawn("worker", [sys.executable, __file__])
        return results.read() >= len(inputs)

    feed(0)
    wait_until("the first results", has_all_results, PROGRESS_LIMIT_S)
    for restart in range(1, RESTARTS + 1):
        node = coordinator()
        cluster.kill(f"node-{node}")
        feed(down_s / INPUTS_PER_RESTART)
        cluster.start(node)
        if isinstance(cluster, Skein):
            cluster.wait_ready(node)
        else:
            cluster.wait_ready()
        feed(0)
        try:
            wait_until("the results", has_all_results, PROGRESS_LIMIT_S)
        except TimeoutError:
            last_line = cluster.log("worker").read_text().splitlines()[-1]
            print(f"{cluster.name}: after restart {restart}, the worker hangs: {last_line}")
            return False
    print(f"{cluster.name}: {len(results.values)} results of {len(inputs)} inputs after {RESTARTS} restarts")
    return sorted(results.values) == sorted(inputs)


if __name__ == "__main__":
    work()
