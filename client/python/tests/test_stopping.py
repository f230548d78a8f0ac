"""Workers and loops stop gracefully. cluster-tests/libraries has the scenarios that all libraries share."""

import asyncio
import os
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from signal import SIGINT, SIGTERM

import pytest
from nodes import PATIENCE, until

import skein

# `work` runs until it gets a byte of input.
PRELUDE = """
import asyncio, os, signal, sys, threading, skein
signal.signal(signal.SIGINT, signal.default_int_handler)
queue = sys.argv[1]

def work(*_):
    os.write(1, b"begun\\n")
    return os.read(0, 1)

async def async_work(*_):
    return await asyncio.to_thread(work)
"""
BLOCKING = "client = skein.connect()\n"
PROCESS = "client.process(queue, 'server', work)\n"
ON_SIGTERM = "signal.signal(signal.SIGTERM, lambda *_: {})\n"
CONSUMER = BLOCKING + "consumer = client.consumer(queue, 'server')\n"
LOOP = "for delivery in consumer: work(); delivery.ack()"
ASYNC = "async def main():\n  async with skein.aio.connect() as client: await {}\nasyncio.run(main())"
SERVE = "client.serve(queue, async_work, concurrency=1)"
THREAD = "threading.Thread(target=skein.connect().serve, args=(queue, work), daemon=True).start()\n"

# The program, how many handlers it runs, the signal, and its exit status.
PROGRAMS = {
    "ctrl-c": (BLOCKING + PROCESS, 1, SIGINT, -SIGINT),
    "own-close": (BLOCKING + ON_SIGTERM.format("client.close()") + PROCESS, 1, SIGTERM, 0),
    "own-exit": (BLOCKING + ON_SIGTERM.format("sys.exit(3)") + PROCESS, 1, SIGTERM, 3),
    "threads": (BLOCKING + THREAD + PROCESS, 2, SIGTERM, 0),
    "restarts": (BLOCKING + "while True: " + PROCESS, 1, SIGTERM, -SIGTERM),
    "lingers": (BLOCKING + PROCESS + "threading.Event().wait()", 1, SIGTERM, -SIGTERM),
    "loop-consumer": (CONSUMER + ON_SIGTERM.format("consumer.close()") + LOOP, 1, SIGTERM, 0),
    "loop-client": (CONSUMER + ON_SIGTERM.format("client.close()") + LOOP, 1, SIGTERM, 0),
    "async": (ASYNC.format(f"asyncio.gather({SERVE}, {SERVE})"), 2, SIGTERM, 0),
    "async-ctrl-c": (ASYNC.format(f"asyncio.gather({SERVE}, {SERVE})"), 2, SIGINT, -SIGINT),
}


@pytest.fixture
def queue(client, name):
    client.create_queue(name, lease=3_600)
    client.send(name, "a", "b", "c")
    return name


@pytest.fixture
def start(cluster, queue):
    def start(program):
        command, variables = [sys.executable, "-c", PRELUDE + program, queue], os.environ | cluster.environment
        process = subprocess.Popen(command, env=variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
        stack.enter_context(process)
        stack.callback(process.kill)
        return process

    with ExitStack() as stack:
        yield start


def until_cancelled(client, queue):
    until(lambda: client.get_group(queue, "server").consumers == 0)


def attempts_of_the_rest(client, queue):
    with client.consumer(queue, "server") as consumer:
        rest = [consumer.receive(PATIENCE) for _ in range(client.get_group(queue, "server").unacked_messages)]
    return {delivery.message.text: delivery.attempt for delivery in rest}


@pytest.mark.parametrize(("program", "count", "signal", "status"), PROGRAMS.values(), ids=PROGRAMS)
def test_a_signal_ends_the_program_after_its_running_work(client, queue, start, program, count, signal, status):
    process = start(program)
    assert [process.stdout.readline() for _ in range(count)] == [b"begun\n"] * count
    process.send_signal(signal)
    until_cancelled(client, queue)
    assert (process.communicate(b"x" * count, PATIENCE)[0], process.returncode) == (b"", status)
    assert attempts_of_the_rest(client, queue) == dict.fromkeys("abc"[count:], 1)


def test_a_second_ctrl_c_abandons_the_handlers(client, queue, start):
    process = start(BLOCKING + "client.process(queue, 'server', work, stop_timeout=3600)")
    process.stdout.readline()
    process.send_signal(SIGINT)
    until_cancelled(client, queue)
    process.send_signal(SIGINT)
    assert process.wait(PATIENCE) == -SIGINT
    assert attempts_of_the_rest(client, queue) == {"a": 2, "b": 1, "c": 1}


def test_a_handler_may_close_its_client_and_sigterm_is_then_as_before(client, queue, start):
    process = start(BLOCKING + "client.process(queue, 'server', lambda *_: client.close(), stop_timeout=3600); work()")
    process.stdout.readline()
    process.terminate()
    assert process.wait(PATIENCE) == -SIGTERM
    assert attempts_of_the_rest(client, queue) == {"b": 1, "c": 1}


@pytest.mark.faults
def test_a_stop_outlasts_the_leader_and_leaves_the_client_usable_for_handlers(cluster, client, queue):
    begun, gate = threading.Event(), threading.Event()

    def handle(message, _):
        begun.set()
        gate.wait(2 * PATIENCE)
        producer.send("d").result()

    with ThreadPoolExecutor() as threads, skein.connect(cluster.servers) as own:
        producer = own.producer(queue)
        worker = threads.submit(own.process, queue, "server", handle, stop_timeout=3_600)
        assert begun.wait(PATIENCE)
        closing = threads.submit(own.close)
        until_cancelled(client, queue)
        cluster.kill(until(lambda: client.get_queue(queue).leader_node_id))
        until(lambda: client.get_group(queue, "server").leased_messages > 0)
        until_cancelled(client, queue)
        gate.set()
    assert (worker.result(), closing.result()) == (None, None)
    assert attempts_of_the_rest(client, queue) == {"b": 1, "c": 1, "d": 1}


def test_a_handler_that_ignores_its_cancellation_commits_nothing(cluster, client, queue, caplog):
    begun = asyncio.Event()

    async def handle(message, transaction):
        begun.set()
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        transaction.publish(queue, "late")

    async def run():
        async with skein.aio.connect(cluster.servers) as aio:
            worker = asyncio.create_task(aio.process(queue, "server", handle, concurrency=1, stop_timeout=0))
            await begun.wait()
        await worker

    asyncio.run(run())
    assert "abandons 1 running" in caplog.text
    assert attempts_of_the_rest(client, queue) == {"a": 2, "b": 1, "c": 1}


def test_closing_waits_for_the_loop_of_another_task(cluster, client, queue):
    async def run():
        async with skein.aio.connect(cluster.servers) as aio, aio.consumer(queue, "server") as consumer:
            async for delivery in consumer:
                closing = asyncio.create_task(consumer.close())
                await asyncio.to_thread(until_cancelled, client, queue)
                assert not closing.done()
                await delivery.ack()
            await closing

    asyncio.run(run())
    assert attempts_of_the_rest(client, queue) == {"b": 1, "c": 1}


def test_a_close_in_the_loops_own_task_is_complete_when_it_returns(cluster, client, queue):
    async def run():
        aio = await skein.aio.connect(cluster.servers)
        producer = await aio.producer(queue)
        async for delivery in await aio.consumer(queue, "server"):
            if delivery.message.text == "b":
                await producer.send("d")
                return await aio.close()
            delivery.ack()

    asyncio.run(run())
    assert attempts_of_the_rest(client, queue) == {"b": 2, "c": 1, "d": 1}


def test_the_next_single_active_consumer_does_not_overtake_one_that_stops(client, queue):
    client.update_queue(queue, single_active_consumer=True)
    with client.consumer(queue, credit_messages=2) as first:
        for delivery in first:
            second = client.consumer(queue)
            first.close()
            delivery.ack().result()
    assert [second.receive(PATIENCE).message.text for _ in range(2)] == ["b", "c"]


def test_an_ack_after_the_loop_and_the_close_is_a_visible_error(client, queue, caplog):
    consumer = client.consumer(queue, "server")
    delivery = next(iter(consumer))
    consumer.close()
    with pytest.raises(skein.LeaseLost):
        delivery.ack().result()
    assert "the ack of offset 0" in caplog.text
    assert attempts_of_the_rest(client, queue) == {"a": 2, "b": 1, "c": 1}
