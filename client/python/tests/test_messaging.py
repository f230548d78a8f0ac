"""Publishing, consuming, requests and administration on a healthy cluster."""

import asyncio
import copy
import json
import os
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta

import pytest
from nodes import PATIENCE, until

import skein
from skein import Message, QueueSettings, filters
from skein.broker.v1 import broker_pb2, queues_pb2

TRACEPARENT = "00-0123456789abcdef0123456789abcdef-0123456789abcdef-01"


def refusal(call, *arguments, **options):
    with pytest.raises(skein.Refused) as raised:
        call(*arguments, **options)
    return raised.value.reason


def outcome(confirm):
    try:
        return confirm.result(PATIENCE).offset
    except skein.SkeinError as error:
        return type(error), error.reason


def test_a_message_keeps_all_its_fields_through_a_node_that_forwards(cluster, client, name):
    follower = client.create_queue(name).leader_node_id % 3
    fields = {"message_id": "m", "correlation_id": "c", "reply_to": "r", "content_type": "text/plain", "priority": 3}
    times = {"ttl": 90.5, "delay": 0.001, "deliver_at": datetime(2020, 1, 2, tzinfo=UTC)}
    message = Message("zwölf", key=b"\xff", headers={"a": "b"}, traceparent=TRACEPARENT, **fields, **times)
    with skein.connect([cluster.servers[follower]], only_given_servers=True) as far:
        with far.producer(name) as producer, far.consumer(name) as consumer:
            assert producer.send(message).result() == skein.Stored(0, None)
            delivery = consumer.receive(PATIENCE)
            assert (delivery.message, delivery.message.traceparent) == (message, TRACEPARENT)
            assert abs(delivery.published_at - datetime.now(UTC)) < timedelta(minutes=1)
    assert cluster.stored(name)[0]["headers"] == {"a": "b", "traceparent": TRACEPARENT}


@pytest.mark.parametrize("partitioner", queues_pb2.Partitioner.values())
def test_keys_go_to_the_same_partitions_as_from_rust(cluster, client, name, partitioner):
    client.create_queue(name, QueueSettings(partitions=7, partitioner=partitioner))
    keys = [f"{number}{'ü' * (number % 9)}" for number in range(100)]
    with client.producer(name) as producer, client.consumer(name, credit_messages=7_000) as consumer:
        cluster.cli(
            "publish", name, "--format", "json", input="\n".join(json.dumps({"key": k, "body": k}) for k in keys)
        )
        from_rust = {each.message.text: each.partition for each in (consumer.receive(PATIENCE) for _ in keys)}
        for messages in [Message(key=key) for key in keys], [Message(message_id=key) for key in keys]:
            assert [sent.result().partition for sent in producer.send_many(messages)] == [from_rust[k] for k in keys]
        assert len({sent.result().partition for sent in producer.send_many(["no key"] * 600)}) >= 3
    assert [client.send(name, Message(key=key)).partition for key in keys[:5]] == [from_rust[k] for k in keys[:5]]
    assert refusal(client.send, name, *(Message(key=key) for key in keys)) == "PARTITIONED"
    client.update_queue(name, QueueSettings(partitions=8))
    assert client.send(name, "after it grew").partition in range(8)


def test_refusals_fail_only_what_they_must_and_the_producer_goes_on(cluster, client, name):
    client.create_queue(name, QueueSettings(max_messages=25))
    producer = client.producer(name)
    assert refusal(producer.send, bytes(20 << 20)) == refusal(client.send, name, bytes(20 << 20)) == "MESSAGE_TOO_LARGE"
    mixed = producer.send_many(["a", "b", Message(priority=10), "c"])
    assert [outcome(each) for each in mixed] == [0, 1, (skein.Refused, "INVALID_PROPERTY"), 2]
    assert refusal(producer.flush) == "INVALID_PROPERTY"
    many = producer.send_many([bytes(20_000)] * 300)
    assert [outcome(each) for each in many] == [*range(3, 25), *[(skein.Refused, "QUEUE_FULL")] * 278]
    assert refusal(producer.flush) == "QUEUE_FULL"
    assert client.purge_queue(name) == 25
    assert outcome(producer.send("room again")) == 25
    client.delete_queue(name)
    assert outcome(producer.send("gone")) == (skein.Refused, "QUEUE_NOT_FOUND")
    assert refusal(producer.close) == refusal(client.producer, name) == "QUEUE_NOT_FOUND"
    assert refusal(producer.send, "closed") == "CLOSED"


def test_settlements_and_what_closing_returns(client, name):
    client.create_queue(f"{name}.dead")
    client.create_queue(name, QueueSettings(dead_letter_queue=f"{name}.dead"))
    client.send(name, "ack", "nack", "reject", "seen", "unseen")
    with client.consumer(name, name="tester", exclusive=True) as consumer:
        assert refusal(client.consumer, name) == "CONSUMER_EXCLUSIVE"
        ack, nack, reject, seen = (consumer.receive(PATIENCE) for _ in range(4))
        for settled in ack.ack(), nack.nack(timedelta(hours=1)), reject.reject(), seen.extend(60):
            settled.result()
        with pytest.raises(skein.LeaseLost):
            ack.nack().result()
    assert list(consumer) == []
    with pytest.raises(skein.LeaseLost):
        seen.ack().result()
    with client.consumer(name) as consumer, client.consumer(f"{name}.dead") as dead:
        again = [consumer.receive(PATIENCE) for _ in range(2)]
        assert {each.message.text: each.attempt for each in again} == {"seen": 2, "unseen": 1}
        assert dead.receive(PATIENCE).message.text == "reject"
        client.seek_group(name, "default", "next")
        client.send(name, "after the move")
        assert consumer.receive(PATIENCE).message.text == "after the move"
        with pytest.raises(skein.LeaseLost):
            again[0].ack().result()
        client.delete_queue(name)
        assert refusal(consumer.receive, PATIENCE) == "QUEUE_NOT_FOUND"


def test_leases_run_out_unless_they_are_extended(client, name):
    client.create_queue(name, QueueSettings(lease_ms=900))
    with client.consumer(name, "patient", auto_extend=True) as patient, client.consumer(name, "hasty") as hasty:
        client.send(name, "slow work")
        kept = patient.receive(PATIENCE)
        assert [hasty.receive(PATIENCE).offset for _ in range(2)] == [0, 0]
        assert patient.receive(0.1) is None
        kept.ack().result()


def test_topics_groups_and_their_filters(client, name):
    client.create_queue(name, QueueSettings(max_deliveries=3))
    topic = client.create_topic(f"{name}.topic").name
    wanted = filters.all_of(filters.key_matches("order.*"), filters.not_(filters.header_exists("test")))
    assert [client.bind(topic, name, wanted), client.bind(topic, name, wanted)] == [True, False]
    europe = filters.any_of(filters.header_equals("region", "eu"), filters.header_prefix("region", "eu-"))
    assert client.create_group(name, "europe", "next", europe)
    messages = [Message(key="order.1", headers={"test": ""}), Message(key="order.2", headers={"region": "us"})]
    messages.append(Message("wanted", key="order.3", headers={"region": "eu-west"}))
    with client.producer(topic) as producer:
        producer.send_many(messages)
    assert (producer.unrouted_count, client.get_queue(name).counts.next_offset) == (1, 2)
    with client.consumer(name, "europe") as consumer:
        assert consumer.receive(PATIENCE).message.text == "wanted"
    strict = client.producer(topic, mandatory=True)
    assert [outcome(each) for each in strict.send_many(messages)] == [(skein.Refused, "NOT_ROUTED"), 0, 0]
    assert refusal(strict.close) == refusal(client.send, topic, "no key", mandatory=True) == "NOT_ROUTED"
    assert client.get_queue(name).counts.next_offset == 4

    settings = client.update_queue(name, QueueSettings(lease_ms=5_000), "max_deliveries").settings
    assert (settings.lease_ms, settings.max_deliveries) == (5_000, 20)
    assert client.update_queue(name, QueueSettings(order_by_key=True, max_messages=9)).settings.order_by_key
    settings = client.update_queue(name, QueueSettings(order_by_key=False, max_messages=0, lease_ms=6_000)).settings
    assert (settings.order_by_key, settings.max_messages, settings.lease_ms) == (False, 0, 6_000)
    assert client.list_topics(name) == [client.get_topic(topic)]
    assert [queue.name for queue in client.list_queues(name)] == [name]
    assert client.unbind(topic, name, wanted) and len(client.topology().nodes) == 3
    client.delete_group(name, "europe")
    client.delete_topic(topic)
    assert refusal(client.get_group, name, "europe") == "GROUP_NOT_FOUND"
    assert refusal(client.delete_topic, topic) == "TOPIC_NOT_FOUND"
    with pytest.raises(TypeError, match="returns stream BrowseResponse"):
        client.call(broker_pb2.BrowseRequest(queue=name), broker_pb2.BrowseResponse)


def test_requests_get_their_own_replies_even_if_a_handler_fails(cluster, client, name):
    client.create_queue(name)
    failed = set()

    def shout(request):
        if request.text not in failed:
            failed.add(request.text)
            raise RuntimeError("not the first time")
        return request.text.upper()

    async def ask():
        async with skein.aio.connect(cluster.servers) as aio, aio.requester() as requester:
            replies = await asyncio.gather(*(requester.request(name, f"q{n}", PATIENCE) for n in range(20)))
            return [reply.text for reply in replies], requester.reply_queue

    with ThreadPoolExecutor() as threads, skein.connect(cluster.servers) as server:
        serving = threads.submit(server.serve, name, shout, concurrency=4)
        replies, reply_queue = asyncio.run(ask())
        until(lambda: client.get_group(name, "server").unacked_messages == 0)
    assert (replies, serving.result()) == ([f"Q{n}" for n in range(20)], None)
    assert refusal(client.get_queue, reply_queue) == "QUEUE_NOT_FOUND"
    with client.requester() as requester, pytest.raises(skein.RequestTimeout):
        requester.request(name, "nobody listens", timeout=0.05)


def test_an_error_reply_reaches_the_requester_and_is_not_retried(cluster, client, name):
    client.create_queue(name)
    client.create_queue(f"{name}.replies")
    handled = []

    def refuse(request):
        handled.append(request.text)
        raise skein.ErrorReply("sold-out", f"no {request.text} left")

    with ThreadPoolExecutor() as threads, skein.connect(cluster.servers) as server:
        threads.submit(server.serve, name, refuse)
        with client.requester() as requester, pytest.raises(skein.ErrorReply) as raised:
            requester.request(name, "crème", PATIENCE)
        error = copy.copy(raised.value)
        assert (error.kind, error.text, error.is_retryable) == ("sold-out", "no crème left", False)

        client.send(name, Message("tea", reply_to=f"{name}.replies", correlation_id="7"))
        reply = client.consumer(f"{name}.replies").receive(PATIENCE).message
        assert reply == Message("no tea left", headers={"skein-error": "sold-out"}, correlation_id="7")
        until(lambda: client.get_queue(name).counts.messages == 0)
        assert handled == ["crème", "tea"]

        printed = cluster.cli("request", name, "jam", "--timeout", str(PATIENCE), status=1)
        assert printed == f"skein: {name} answered with an error: no jam left (sold-out)\n"


def test_arguments_of_the_wrong_type_are_refused_by_name(cluster, client, name):
    async def with_asyncio():
        async with skein.aio.connect(cluster.servers) as aio, aio.producer(name) as producer:
            await producer.send_many("hello")

    def refused(sentence, call, *arguments, **options):
        with pytest.raises(TypeError, match=sentence):
            call(*arguments, **options)

    client.create_queue(name)
    producer, consumer, now = client.producer(name), client.consumer(name), datetime.now(UTC)
    for one in "hello", "", b"hello", bytearray(1), memoryview(b"a"), Message("a"), {"order": 7}:
        refused(f"iterable of messages, not one {type(one).__name__}", producer.send_many, one)
    refused("not one str", asyncio.run, with_asyncio())
    for time in 0, now.timestamp(), now.isoformat(), now.date(), timedelta(hours=1):
        refused("deliver_at must be a datetime", producer.send, Message(deliver_at=time))
    for duration in "5s", now:
        for field in "ttl", "delay":
            refused(f"{field} must be a number of seconds", client.send, name, Message(**{field: duration}))
        refused("timeout must be a number of seconds", consumer.receive, duration)
    for headers in "a=b", [("a", b"b")]:
        refused("headers must be a dict", Message, headers=headers)
    host, port = cluster.servers[0].split(":")
    for servers in cluster.servers[0].encode(), (host, int(port)):
        refused("servers must be a str", skein.connect, servers)
    assert [outcome(each) for each in producer.send_many(text for text in ("a", b"b"))] == [0, 1]


@pytest.mark.parametrize("path, shown", [("/srv/café\n.py", "caf%C3%A9.py"), ("/srv/shop/__main__.py", "shop")])
def test_a_connection_names_the_library_and_the_program(cluster, monkeypatch, path, shown):
    monkeypatch.setattr("sys.argv", [path])
    with skein.connect(cluster.servers):
        until(lambda: f"skein-python ({shown}:{os.getpid()})" in cluster.cli("connections", "--json"))


def test_the_window_makes_a_sender_wait_and_cancelling_loses_nothing(cluster, name):
    async def run():
        async with skein.aio.connect(cluster.servers) as aio:
            await aio.create_queue(name)
            producer, consumer = await aio.producer(name, window_messages=2), await aio.consumer(name)
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(consumer.receive(), 0.01)
            confirms = []
            for number in range(10):
                confirms.append(await producer.send(str(number)))
                assert sum(not confirm.done() for confirm in confirms) <= 2
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(confirms[-1], 0)
            assert (await confirms[-1]).offset == 9
            assert [(await anext(consumer)).message.text for _ in range(10)] == list("0123456789")
        await asyncio.wait_for(asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()}), PATIENCE)

    asyncio.run(run())
