"""Which acks the node may defer."""

import skein
from skein._inbox import Inbox, Settlement
from skein.broker.v1 import broker_pb2


def test_acks_are_deferrable_until_a_caller_waits_or_three_are_unanswered():
    inbox = Inbox()
    inbox.receive(broker_pb2.ConsumeResponse(deliveries=[{"batch": {"messages": [{}] * 3}}]))

    def ack(offset):
        inbox.settle(Settlement("ack", inbox.waiting[offset], None, skein.aio.Pending()))
        return inbox.next_to_send()

    assert ack(0).deferrable and inbox.next_to_send() is None
    inbox.is_awaited = True
    assert inbox.next_to_send() == broker_pb2.StreamSettle(settle_id=2)
    assert inbox.next_to_send() is None
    assert [ack(1).deferrable, ack(2).deferrable] == [True, False]
