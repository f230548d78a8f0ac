"""Producers and consumers while nodes die or hang."""

import asyncio
import itertools
import threading

import pytest
from nodes import PATIENCE, until

import skein
from skein.broker.v1 import queues_pb2

pytestmark = pytest.mark.faults

KEYS = 64
# Messages that are published, and consumed, between two faults.
STEP = 1_500


def leader_of(client, queue):
    return until(lambda: client.get_queue(queue).leader_node_id)


def test_leader_kills_under_load_lose_nothing_and_keep_the_order(cluster, client, name):
    client.create_queue(name, skein.QueueSettings(partitions=3, retention=queues_pb2.RETENTION_LIMITS))
    confirms, seen, acks = [], [], []
    faults_are_over = threading.Event()

    def make_faults():
        try:
            for fault, partition in (cluster.kill, 0), (None, 0), (cluster.kill, 3):
                goal = len(seen) + STEP
                until(lambda goal=goal: len(seen) >= goal)
                if fault:
                    fault(leader_of(client, f"{name}/{partition}"))
                else:
                    cluster.heal()
                    client.update_queue(name, skein.QueueSettings(partitions=5))
            goal = len(seen) + STEP
            until(lambda: len(seen) >= goal)
        finally:
            faults_are_over.set()

    async def publish(aio):
        async with aio.producer(name, window_messages=200) as producer:
            for number in itertools.takewhile(lambda _: not faults_are_over.is_set(), itertools.count()):
                confirms.append(await producer.send(skein.Message(str(number), key=f"key-{number % KEYS}")))
                while len(confirms) - len(seen) > STEP and not faults_are_over.is_set():
                    await asyncio.sleep(0.005)

    async def consume(aio, publishing):
        async with aio.consumer(name, credit_messages=600) as consumer:
            distinct = set()
            while not publishing.done() or len(distinct) < len(confirms):
                for delivery in await consumer.receive_many(100, timeout=0.05):
                    seen.append(int(delivery.message.body))
                    distinct.add(seen[-1])
                    acks.append(delivery.ack())

    async def run():
        # The only server that it is given is the first to die.
        async with skein.aio.connect(cluster.servers[leader_of(client, f"{name}/0") - 1]) as aio:
            publishing = asyncio.create_task(publish(aio))
            await asyncio.gather(publishing, consume(aio, publishing), asyncio.to_thread(make_faults))
        assert all(ack.done() for ack in acks)
        return [await confirm for confirm in confirms]

    places = asyncio.run(run())
    stored = [(int(m["body"]), skein.Stored(m["offset"], p)) for p in range(5) for m in cluster.stored(f"{name}/{p}")]
    assert sorted(stored, key=lambda each: each[0]) == list(enumerate(places)), "each once, where it was confirmed"
    assert {place.partition for place in places} == set(range(5))
    for key in range(KEYS):
        assert list(dict.fromkeys(n for n in seen if n % KEYS == key)) == list(range(key, len(places), KEYS))
    assert client.get_group(name, "default").unacked_messages == 0


def test_held_messages_and_unanswered_settlements_outlive_a_leader_that_hangs(cluster, client, name):
    client.create_queue(name)
    client.send(name, "acked", "returned", "held", "prefetched")
    with client.consumer(name) as consumer, client.producer(name) as producer:
        acked, returned, held = (consumer.receive(PATIENCE) for _ in range(3))
        cluster.freeze(leader_of(client, name))
        unanswered = [acked.ack(), returned.nack(delay=0), producer.send("unconfirmed")]
        assert [each.result(PATIENCE) for each in unanswered] == [None, None, skein.Stored(4, None)]
        held.ack().result(PATIENCE)
        rest = [consumer.receive(PATIENCE) for _ in range(3)]
        assert {each.message.text: each.attempt for each in rest} == {"prefetched": 1, "returned": 2, "unconfirmed": 1}
        assert consumer.receive(0) is None


def test_streams_outlive_a_restart_of_all_nodes(cluster, client, name):
    client.create_queue(name)
    with client.consumer(name) as consumer, client.producer(name) as producer:
        producer.send("before").result()
        before = consumer.receive(PATIENCE)
        for node_id in cluster.ids:
            cluster.kill(node_id)
        meanwhile = producer.send("meanwhile")
        cluster.heal()
        assert meanwhile.result(PATIENCE).offset == 1
        # The new leader waits only a moment for the consumer, so "before" may come again.
        before.ack()
        next(each for each in consumer if each.message.text == "meanwhile").ack().result(PATIENCE)


def test_without_a_quorum_what_was_sent_is_unknown_and_what_was_not_is_refused(cluster, name):
    with skein.connect(cluster.servers) as client:
        client.create_queue(name)
        producer = client.producer(name, timeout=0.4)
        for node_id in cluster.ids:
            cluster.freeze(node_id)
        with pytest.raises(skein.OutcomeUnknown, match="not confirmed within 0.4 s"):
            producer.send("sent").result()
        with pytest.raises(skein.Refused, match="not confirmed within 0.4 s"):
            producer.send("never sent").result()
        with pytest.raises(skein.OutcomeUnknown):
            producer.flush()
        cluster.heal()
        producer.close()
        client.send(name, "later")
    assert [m["body"] for m in cluster.stored(name) if m["body"] != "sent"] == ["later"]
