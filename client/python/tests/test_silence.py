"""Nodes that only the client cannot reach, and links that are merely slow."""

import asyncio
import time
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
from nodes import PATIENCE
from relay import Relay

import skein
from skein import _config
from skein._batcher import Batcher, Entry
from skein._message import to_wire
from skein._outcome import Pending
from skein.broker.v1 import broker_pb2


@pytest.fixture(autouse=True)
def without_keepalive(monkeypatch):
    """Only the failure detector may end a wait, so that the tests need not measure time."""
    options = [option for option in _config._CHANNEL_OPTIONS if not option[0].endswith(("time_ms", "timeout_ms"))]
    monkeypatch.setattr(_config, "_CHANNEL_OPTIONS", options)


async def until(condition):
    while not (result := condition()):
        await asyncio.sleep(0.01)
    return result


@asynccontextmanager
async def relayed(cluster):
    async with AsyncExitStack() as stack:
        relays = [await stack.enter_async_context(Relay(server)) for server in cluster.servers]
        opening = skein.aio.connect([each.address for each in relays], only_given_servers=True, timeout=10 * PATIENCE)
        client = await stack.enter_async_context(opening)
        for relay in relays:
            stack.callback(relay.heal)
        async with asyncio.timeout(2 * PATIENCE):
            await until(lambda: len(client._router._usable()) == len(relays))
            yield client, relays


async def leader_of(client, relays, shard):
    connection = await until(lambda: client._router.to_leader(shard))
    return connection, relays[connection.node_id - 1]


def test_a_consumer_that_moves_under_traffic_gets_each_message_in_its_first_attempt(cluster, name):
    async def run():
        async with skein.aio.connect(cluster.servers) as client, asyncio.timeout(2 * PATIENCE):
            await client.create_queue(name)
            producer, consumer = await client.producer(name), await client.consumer(name)
            [stream] = consumer._streams
            consumer_ids, offset = set(), 0
            while len(consumer_ids) < 20:
                sent = await producer.send("racing")
                await asyncio.sleep(offset % 10 / 1_000)
                stream.prepare_move()
                delivery = await consumer.receive()
                assert (delivery.offset, delivery.attempt) == (offset, 1)
                await asyncio.gather(sent, delivery.ack())
                consumer_ids.add(stream.inbox.to_resume().consumer_id)
                offset += 1

    asyncio.run(run())


def test_streams_and_calls_go_around_a_silent_leader_and_return(cluster, name):
    async def run():
        async with relayed(cluster) as (sender, relays), relayed(cluster) as (worker, worker_relays):
            shard = (await sender.create_queue(name)).shard_id
            producer, consumer = await sender.producer(name), await worker.consumer(name)
            await sender.send(name, "held")
            held = await consumer.receive()
            connection, relay = await leader_of(sender, relays, shard)
            relay.silence()
            worker_relays[connection.node_id - 1].silence()
            await asyncio.gather(await producer.send("streamed"), sender.send(name, "sent"), sender.get_queue(name))
            assert {(await consumer.receive()).message.text for _ in range(2)} == {"streamed", "sent"}
            await held.ack()
            relay.heal()
            await until(lambda: not connection.is_silent)
            await until(lambda: (leader := sender._router.to_leader(shard)) and leader.users)
            assert (await (await producer.send("direct"))).offset == 3, "what arrived late is not stored again"

    asyncio.run(run())


def test_a_call_that_cannot_be_repeated_avoids_a_silent_node_but_stays_once_sent(cluster, name):
    async def run():
        async with relayed(cluster) as (client, relays):
            router = client._router
            await client.create_queue(name)
            await client.send(name, "first")
            relays[router.route(0, 0).node_id - 1].silence()
            assert await client.purge_queue(name) == 1
            await client.send(name, "second")
            probed, silenced = router._probed, []

            async def silence_after_the_probe(*arguments):
                route = await probed(*arguments)
                if route in router._open() and not silenced:
                    for relay in relays:
                        relay.heal()
                    relays[route.node_id - 1].silence()
                    silenced.append(route)
                return route

            router._probed = silence_after_the_probe
            purge = asyncio.create_task(client.purge_queue(name))
            await until(lambda: silenced and silenced[0].is_silent)
            await client.send(name, "third")
            assert not purge.done()
            relays[silenced[0].node_id - 1].heal()
            assert await purge == 2

    asyncio.run(run())


def test_no_node_is_given_up_for_congestion_a_blocked_loop_or_the_silence_of_all(cluster, name):
    async def run():
        async with relayed(cluster) as (client, relays):
            connection, relay = await leader_of(client, relays, 0)
            connection.users.add(lambda: True)
            connection.note_sent()
            for each in relays:
                each.silence()
            await asyncio.sleep(0.1)
            time.sleep(0.2)
            await asyncio.sleep(0.3)
            assert not connection.is_silent
            # A loaded machine may starve one node, which is real silence. So one node answers for all from here on.
            connection._witnesses = lambda _: [witness]
            witness = type(connection)(cluster.servers[connection.node_id - 1], client._router.config, lambda _: [])
            connection._raised_timeout.raise_to(1)
            relay.heal()
            await connection.probe()
            async with witness.channel:
                relay.congest()
                assert not await connection._stays_silent(connection.probe())

    asyncio.run(run())


@pytest.mark.parametrize(("confirm_ms", "batch_messages"), [(40, 4), (400, 25)])
def test_messages_wait_for_a_small_part_of_the_confirm_time(confirm_ms, batch_messages):
    batcher, due, counts = Batcher(None), {}, []
    for ms in range(10 * confirm_ms):
        if confirm := due.pop(ms, None):
            assert batcher.confirm(confirm, ms / 1_000)
        batcher.add(Entry(to_wire("one each millisecond"), 20, ms / 1_000, Pending()))
        if request := batcher.next_to_send(ms / 1_000):
            counts.append(len(request.batch.batch.messages))
            due[ms + confirm_ms] = broker_pb2.Confirm(sequence=request.batch.sequence, count=counts[-1])
    assert set(counts[-20:]) <= {batch_messages, batch_messages + 1}
