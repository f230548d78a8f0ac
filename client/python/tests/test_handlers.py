"""A worker acks nothing whose handler has not done its work."""

import asyncio
import collections
import concurrent.futures
import contextlib
import functools
import itertools
import sqlite3
import threading

import pytest
from nodes import until

import skein


async def coroutine(*_):
    return "done"


def generator(*_):
    yield


async def async_generator(*_):
    yield


class Awaitable:
    def __await__(self):
        yield


class AsyncCursor:
    def __aiter__(self):
        return self

    async def __anext__(self):
        raise StopAsyncIteration

    async def fetchone(self):
        return None


DEFERRING = [
    lambda *_: coroutine(),
    lambda *_: {"a": [[coroutine()]]},
    lambda *_: collections.deque([coroutine()]),
    lambda *_: itertools.starmap(print, [()]),
    lambda *_: generator(),
    lambda *_: async_generator(),
    lambda *_: Awaitable(),
    lambda *_: concurrent.futures.Future(),
    lambda *_: map(print, "x"),
    lambda *_: functools.partial(print),
    lambda *_: print,
]


def as_async(handler):
    async def call(*arguments):
        return handler(*arguments)

    return call


@pytest.mark.parametrize("method", ["process", "serve"])
def test_a_handler_that_defers_its_work_ends_the_worker_without_an_ack(cluster, client, name, method):
    client.create_queue(
        name, skein.QueueSettings(max_deliveries=1_000, redelivery_delay_ms=1, redelivery_delay_max_ms=1)
    )
    client.send(name, "a", "b", "c")
    source = (name, "server") if method == "process" else (name,)
    for handler in [*DEFERRING, coroutine, generator, async_generator]:
        with pytest.raises(TypeError, match="handler"):
            getattr(client, method)(*source, handler)

    async def run():
        async with skein.aio.connect(cluster.servers) as aio:
            for handler in [*map(as_async, DEFERRING), lambda *_: "plain", generator, async_generator]:
                with pytest.raises(TypeError, match="handler"):
                    await getattr(aio, method)(*source, handler)
            assert (await aio.get_group(name, "server")).unacked_messages == 3
            worker = asyncio.create_task(getattr(aio, method)(*source, lambda *_: coroutine()))
            await asyncio.to_thread(until, lambda: client.get_group(name, "server").unacked_messages == 0)
        await worker

    asyncio.run(run())


def test_other_results_are_ignored(client, name):
    client.create_queue(name)
    client.create_group(name, "store")
    client.send(name, "a")
    cycle = [{"text": "a"}]
    cycle.append(cycle)
    with contextlib.closing(sqlite3.connect(":memory:", check_same_thread=False)) as db:
        worker = threading.Thread(
            target=client.process, args=(name, "store", lambda *_: (db.execute("select 1"), AsyncCursor(), cycle))
        )
        worker.start()
        until(lambda: client.get_group(name, "store").unacked_messages == 0)
        client.close()
        worker.join()
