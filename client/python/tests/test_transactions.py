"""Transactions, and workers that process each message exactly once."""

import asyncio

import pytest
from nodes import PATIENCE, until

import skein
from skein._errors import unavailable


def bodies(cluster, queue):
    return sorted(message["body"] for message in cluster.stored(queue))


def test_a_transaction_takes_effect_whole_and_once(cluster, client, name):
    out, full = f"{name}.out", f"{name}.full"
    client.create_queue(name, skein.QueueSettings(partitions=2))
    client.create_queue(out)
    client.create_queue(full, skein.QueueSettings(max_messages=1))
    inputs = [skein.Message(key=str(number)) for number in range(8)]
    client.transaction().publish(name, *inputs).publish(full, "only").commit()
    with client.consumer(name) as consumer:
        deliveries = [consumer.receive(PATIENCE) for _ in inputs]
        assert {delivery.partition for delivery in deliveries} == {0, 1}
        with pytest.raises(skein.Refused, match="QUEUE_FULL"):
            client.transaction().ack(*deliveries).publish(out, "refused").publish(full, "more").commit()
        with pytest.raises(skein.Refused, match="BATCH_TOO_LARGE"):
            client.transaction().publish(out, *[bytes(1 << 20)] * 16).commit()
        with pytest.raises(KeyError), client.transaction() as transaction:
            transaction.ack(*deliveries).publish(out, "abandoned")
            raise KeyError
        with client.transaction() as transaction:
            transaction.ack(*deliveries).publish(out, "committed")
        transaction.commit()
        with pytest.raises(skein.AlreadyProcessed):
            client.transaction().ack(deliveries[0]).publish(out, "again").commit()
        until(lambda: client.get_group(name, "default").leased_messages == 0)
    with pytest.raises(skein.LeaseLost):
        client.transaction().ack(deliveries[0]).commit()
    assert bodies(cluster, out) == ["committed"]


def test_a_lost_answer_is_asked_for_again(cluster, client, name, monkeypatch):
    client.create_queue(name, skein.QueueSettings(max_messages=2))
    router, sent = client._twin._router, []
    attempt = router._attempt

    async def lose_answers(route, path, request, *rest):
        answer = await attempt(route, path, request, *rest)
        sent.append((request.producer_id, request.sequence))
        return unavailable("lost") if request.sequence <= 2 and sent.count(sent[-1]) == 1 else answer

    monkeypatch.setattr(router, "_attempt", lose_answers)
    client.transaction().publish(name, "a").commit()
    with pytest.raises(skein.Refused, match="QUEUE_FULL"):
        client.transaction().publish(name, "b", "c").commit()
    assert len({producer for producer, _ in sent}) == 1
    assert bodies(cluster, name) == ["a"]


@pytest.mark.faults
def test_workers_outlast_failing_handlers_a_full_queue_and_a_leader(cluster, client, name, caplog):
    out, inputs, failed = f"{name}.out", sorted(map(str, range(100))), set()
    client.create_queue(name)
    client.create_queue(out, skein.QueueSettings(max_messages=20))
    client.send(name, *inputs)

    async def copy(message, transaction):
        transaction.publish(out, message)
        if message.text.endswith("7") and message.text not in failed:
            failed.add(message.text)
            raise RuntimeError("once")

    def disturb():
        until(lambda: "QUEUE_FULL" in caplog.text)
        client.update_queue(out, skein.QueueSettings(max_messages=1_000))
        until(lambda: client.get_queue(out).counts.messages > 20)
        cluster.kill(until(lambda: client.get_queue(name).leader_node_id))
        until(lambda: client.get_group(name, "copy").unacked_messages == 0)

    async def run():
        async with skein.aio.connect(cluster.servers) as aio:
            workers = asyncio.gather(*(aio.process(name, "copy", copy, concurrency=4) for _ in range(2)))
            await asyncio.to_thread(disturb)
        await workers

    with pytest.raises(TypeError, match="skein.aio"):
        client.process(name, "copy", copy)
    asyncio.run(run())
    until(lambda: bodies(cluster, out) == inputs)
