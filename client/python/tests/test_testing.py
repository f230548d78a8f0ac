"""What `skein.testing` gives to the tests of applications. test_package.py runs its fixtures, as the README does."""

import asyncio
import pickle

import pytest

import skein
from skein.testing import AsyncFakeDelivery, AsyncFakeTransaction, FakeDelivery, FakeTransaction, Node


def test_a_node_takes_transactions_as_soon_as_it_has_started():
    with Node() as node, skein.connect(node.address) as client:
        client.create_queue("orders")
        client.transaction().publish("orders", "a").commit()
        assert next(client.consumer("orders")).message.text == "a"


def test_a_node_that_does_not_start_says_why(tmp_path):
    program = tmp_path / "node"
    with pytest.raises(FileNotFoundError, match="SKEIN_NODE_BIN"):
        Node(program)
    program.write_text("#!/bin/sh\necho the disk is full")
    program.chmod(0o755)
    with pytest.raises(RuntimeError, match="the disk is full"), Node(program):
        pass


def test_errors_are_made_from_reasons():
    error = pickle.loads(pickle.dumps(skein.Refused("QUEUE_FULL")))
    assert (error.reason, error.is_retryable, str(error)) == ("QUEUE_FULL", False, "QUEUE_FULL")
    assert skein.OutcomeUnknown("NO_LEADER").is_retryable


def test_a_fake_delivery_is_settled_once():
    delivery = FakeDelivery("a")
    with pytest.raises(ValueError, match="delay"):
        delivery.nack(-1)
    delivery.extend(60)
    delivery.nack(5, error="busy").result()
    with pytest.raises(skein.LeaseLost):
        delivery.ack().result()
    assert (delivery.settlement, delivery.delay, delivery.error, delivery.extensions) == ("nack", 5, "busy", [60])


def test_a_fake_transaction_acks_only_when_it_commits():
    delivery = FakeDelivery(skein.Message(traceparent="t"), attempt=3)
    with pytest.raises(skein.Refused), FakeTransaction(delivery, commit_error=skein.Refused("BUSY")) as transaction:
        transaction.publish("out", "b")
    assert (transaction.attempt, transaction.is_committed, delivery.settlement) == (3, False, None)
    transaction.commit_error = None
    transaction.commit()
    assert (transaction.published, delivery.settlement) == ({"out": [skein.Message("b", traceparent="t")]}, "ack")
    with pytest.raises(skein.AlreadyProcessed):
        FakeTransaction().ack(delivery).commit()


def test_the_fakes_for_asyncio():
    good, bad, transaction = AsyncFakeDelivery(), AsyncFakeDelivery(), AsyncFakeTransaction()

    async def run():
        await bad.reject()
        async with transaction:
            transaction.ack(good)

    asyncio.run(run())
    assert (good.settlement, bad.settlement, transaction.is_committed) == ("ack", "reject", True)
