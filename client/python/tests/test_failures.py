"""What becomes of a message whose handler fails, and of the error's text."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest
from nodes import PATIENCE, until

import skein
from skein._inbox import Inbox, Settlement, shortened
from skein.broker.v1 import broker_pb2


def test_no_exception_ends_a_worker_or_keeps_its_message(cluster, client, name):
    errors, seen = [SystemExit(1), StopIteration(), skein.RetryAfter(0), OSError("\udcff"), skein.Reject()], []
    client.create_queue(name, partitions=1, redelivery_delay=0.001)
    client.send(name, "a")

    def handle(_, transaction):
        seen.append((transaction.partition, transaction.offset, transaction.attempt))
        raise errors[transaction.attempt - 1]

    with ThreadPoolExecutor() as threads, skein.connect(cluster.servers) as own:
        threads.submit(own.process, name, "g", handle)
        until(lambda: seen and client.get_group(name, "g").unacked_messages == 0)
    assert seen == [(0, 0, attempt) for attempt in range(1, 6)]
    with pytest.raises(ValueError, match="delay may be at most"):
        skein.RetryAfter(100_000)


def test_a_stray_cancellation_is_a_failed_attempt(cluster, name):
    async def run():
        async def handle(_, transaction):
            if transaction.attempt == 1:
                raise asyncio.CancelledError
            transaction.publish(name, "b")
            await aio.close()

        async with skein.aio.connect(cluster.servers) as aio:
            await aio.create_queue(name)
            await aio.send(name, "a")
            await aio.process(name, "g", handle, concurrency=1)

    asyncio.run(run())
    until(lambda: [message["body"] for message in cluster.stored(name)] == ["b"])


def test_a_consumers_error_reaches_the_dead_letter(client, name):
    client.create_queue(dead := f"{name}.dead")
    client.create_queue(name, dead_letter_queue=dead, max_deliveries=1)
    client.send(name, "a", "b")
    consumer, letters = client.consumer(name), client.consumer(dead)
    consumer.receive(PATIENCE).nack(error="too late")
    consumer.receive(PATIENCE).reject(error="€" * 1_000)
    messages = [letters.receive(PATIENCE).message for _ in range(2)]
    errors = {message.text: message.headers["skein-dead-letter-error"].decode() for message in messages}
    assert errors == {"a": "too late", "b": "€" * 341}


def test_many_long_errors_are_spread_over_bounded_requests():
    inbox, sent = Inbox(), []
    inbox.receive(broker_pb2.ConsumeResponse(deliveries=[{"batch": {"messages": [{}] * 2_000}}]))
    for received in list(inbox.waiting.values()):
        error = shortened(f"{received.offset:05}" + "€" * 1_000)
        inbox.settle(Settlement("nack", received, None, skein.aio.Pending(), error))
    while request := inbox.next_to_send():
        assert request.ByteSize() < 1 << 20
        sent.extend(nack.error for nack in request.nacks)
        inbox.receive(broker_pb2.ConsumeResponse(settled=[{"settle_id": request.settle_id}]))
    assert sent == [f"{offset:05}" + "€" * 339 for offset in range(2_000)]
