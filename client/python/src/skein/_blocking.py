"""The blocking API, which hands each call to its asyncio twin. All of it may be used from several threads."""

import asyncio
import atexit
import functools
import itertools
import threading
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import closing
from typing import Concatenate, Generic, ParamSpec, Self, TypeVar

from google.protobuf.message import Message as Proto

from . import aio
from ._consumer import DeliveryBase
from ._errors import SkeinError
from ._handlers import refuse_deferring
from ._inbox import Action
from ._loops import STOP_TIMEOUT, BlockingLoop, Loop
from ._message import Duration, Message, Sendable, Stored, check_many, seconds
from ._pool import HandlerThreads
from ._resource import Resource, Resources
from ._router import Response, log
from ._sigterm import sigterm
from ._thread import loop_thread
from ._transaction import TransactionBase

P = ParamSpec("P")
T = TypeVar("T")
Twin = TypeVar("Twin", bound=Resource, covariant=True)
Wrapped = TypeVar("Wrapped")

# send_many reads this many messages at a time, on the caller's thread.
_CHUNK_MESSAGES = 1_024


class _Blocking(Generic[Twin]):
    def __init__(self, twin: Twin) -> None:
        self._twin = twin
        self._thread = loop_thread()

    def close(self) -> None:
        """Finishes what is on its way, and ends. A producer raises the first failure since its last flush.

        Running handlers, and loops over a consumer, first finish their messages. Called from one of them, or from a
        signal handler that interrupts one, this returns at once, and closing goes on in the background.
        """
        self._thread.run(self._twin.close())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._thread.run(self._twin.__aexit__(kind))


def _wrapping(
    method: Callable[Concatenate[Twin, P], Awaitable[T]], wrap: Callable[[T], Wrapped]
) -> Callable[Concatenate[_Blocking[Twin], P], Wrapped]:
    """Makes a blocking method of an asyncio one, with the same parameters and documentation."""

    def call(self: _Blocking[Twin], /, *args: P.args, **kwargs: P.kwargs) -> Wrapped:
        return wrap(self._thread.run(method(self._twin, *args, **kwargs)))

    return functools.update_wrapper(call, method)


def _blocking(method: Callable[Concatenate[Twin, P], Awaitable[T]]) -> Callable[Concatenate[_Blocking[Twin], P], T]:
    return _wrapping(method, lambda result: result)


class Pending(Generic[T]):
    """The outcome of a publish or a settlement. The operation goes on whether anyone waits for it or not."""

    __slots__ = ("_twin",)

    def __init__(self, twin: aio.Pending[T]) -> None:
        self._twin = twin

    def done(self) -> bool:
        """Whether the outcome is known."""
        return self._twin.done()

    def result(self, timeout: Duration | None = None) -> T:
        """Waits for the outcome, and raises its failure. After `timeout` it raises `TimeoutError`."""
        if not self._twin.done():
            limit = None if timeout is None else seconds(timeout, "timeout")
            loop_thread().run(asyncio.wait_for(self._twin._known(), limit))
        return self._twin._result()


class Producer(_Blocking[aio.Producer]):
    """Publishes to a queue or a topic, in order and once each, across failovers. Made by `Client.producer`."""

    def send(self, message: Sendable) -> Pending[Stored]:
        """Takes a message, waiting for room in the window. Call `result` for its confirm, or `flush` later."""
        return Pending(self._thread.run(self._twin.send(message)))

    def send_many(self, messages: Iterable[Sendable]) -> list[Pending[Stored]]:
        """Like `send` for each message, and several times faster. If one is refused, those before it are sent."""
        check_many(messages)
        rest = iter(messages)
        confirms: list[Pending[Stored]] = []
        while chunk := list(itertools.islice(rest, _CHUNK_MESSAGES)):
            confirms.extend(map(Pending, self._thread.run(self._twin.send_many(chunk))))
        return confirms

    flush = _blocking(aio.Producer.flush)

    @property
    def unrouted_count(self) -> int:
        """How many confirmed messages were dropped because no queue of the topic wanted them."""
        return self._twin.unrouted_count


class Delivery(DeliveryBase):
    """A message that is leased to this consumer. Call `result` on a settlement to know that it is replicated."""

    __slots__ = ()

    def ack(self) -> Pending[None]:
        """The message is done with."""
        return self._settle("ack", None)

    def nack(self, delay: Duration | None = None, *, error: str = "") -> Pending[None]:
        """Returns the message, to be delivered again after `delay` or the queue's backoff. `error` says why."""
        return self._settle("nack", delay, error)

    def reject(self, *, error: str = "") -> Pending[None]:
        """Gives the message up: it goes to the dead-letter queue, if there is one. `error` says why."""
        return self._settle("reject", None, error)

    def extend(self, lease: Duration | None = None) -> Pending[None]:
        """Makes the lease end after `lease`, or the queue's lease, from now."""
        return self._settle("extend", lease)

    def _settle(self, action: Action, duration: Duration | None, error: str = "") -> Pending[None]:
        settlement = self._settlement(action, duration, error)
        loop_thread().post(self._stream.settle, settlement)
        return Pending(settlement.outcome)


class Consumer(_Blocking[aio.Consumer]):
    """Takes messages for one group, and keeps them across failovers. Made by `Client.consumer`."""

    def __iter__(self) -> Iterator[Delivery]:
        return BlockingLoop(threading.current_thread(), self._next)

    def __next__(self) -> Delivery:
        return self._next(None)

    def _next(self, loop: Loop | None) -> Delivery:
        if taken := self._thread.run(self._twin._take_for(loop)):
            return Delivery(*taken)
        raise StopIteration

    def receive(self, timeout: Duration | None = None) -> Delivery | None:
        """Returns the next message; `None` after `timeout`, or once the consumer is closed."""
        return next(iter(self.receive_many(1, timeout)), None)

    def receive_many(self, count_max: int, timeout: Duration | None = None) -> list[Delivery]:
        """Waits for one message like `receive`, and adds those that have arrived, up to `count_max` in all."""
        return [Delivery(*taken) for taken in self._thread.run(self._twin._take(count_max, timeout))]


class Requester(_Blocking[aio.Requester]):
    """Sends requests, and gets their replies through a private queue. Made by `Client.requester`."""

    request = _blocking(aio.Requester.request)

    @property
    def reply_queue(self) -> str:
        """The queue that replies come through."""
        return self._twin.reply_queue


class Transaction(TransactionBase):
    """Acks and messages that take effect together, for one thread. See `skein.aio.Transaction`."""

    def __init__(self, twin: aio.Transaction) -> None:
        self._twin = twin
        self._handled = twin._handled

    def ack(self, *deliveries: Delivery) -> Self:
        """Acks messages. Only one transaction can ever ack a message for a group, regardless of leases."""
        self._twin.ack(*deliveries)
        return self

    def publish(self, queue: str, *messages: Sendable) -> Self:
        """Publishes to a queue or a topic. Messages with the same destination keep their order."""
        self._twin.publish(queue, *messages)
        return self

    def commit(self) -> None:
        """Commits, or raises `Refused`, `AlreadyProcessed` or `OutcomeUnknown`."""
        loop_thread().run(self._twin.commit())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None:
            self.commit()


class Client(_Blocking[aio.Client]):
    """A connection to a cluster. Closing it closes its producers, consumers and requesters."""

    def __init__(self, twin: aio.Client) -> None:
        super().__init__(twin)
        twin._owner = _open_clients
        _open_clients[twin] = None

    send = _blocking(aio.Client.send)
    producer = _wrapping(aio.Client.producer, Producer)
    consumer = _wrapping(aio.Client.consumer, Consumer)
    requester = _wrapping(aio.Client.requester, Requester)

    topology = _blocking(aio.Client.topology)
    create_queue = _blocking(aio.Client.create_queue)
    ensure_queue = _blocking(aio.Client.ensure_queue)
    get_queue = _blocking(aio.Client.get_queue)
    update_queue = _blocking(aio.Client.update_queue)
    list_queues = _blocking(aio.Client.list_queues)
    purge_queue = _blocking(aio.Client.purge_queue)
    delete_queue = _blocking(aio.Client.delete_queue)
    create_group = _blocking(aio.Client.create_group)
    get_group = _blocking(aio.Client.get_group)
    seek_group = _blocking(aio.Client.seek_group)
    delete_group = _blocking(aio.Client.delete_group)
    create_topic = _blocking(aio.Client.create_topic)
    get_topic = _blocking(aio.Client.get_topic)
    list_topics = _blocking(aio.Client.list_topics)
    delete_topic = _blocking(aio.Client.delete_topic)
    bind = _blocking(aio.Client.bind)
    unbind = _blocking(aio.Client.unbind)

    def call(self, request: Proto, response: type[Response]) -> Response:
        """Makes any unary RPC of `skein.broker.v1`. It is repeated only while it certainly had no effect."""
        return self._thread.run(self._twin.call(request, response))

    def serve(
        self,
        queue: str,
        handler: Callable[[Message], Sendable],
        *,
        concurrency: int = 1,
        stop_timeout: Duration = STOP_TIMEOUT,
    ) -> None:
        """Answers requests on `concurrency` threads until the client is closed. See `skein.aio.Client.serve`."""
        refuse_deferring(handler, is_blocking=True)
        with sigterm.caught(), closing(HandlerThreads()) as threads:

            async def handle(request: Message) -> Sendable:
                return await threads.run(handler, request)

            worker = self._twin.serve(queue, handle, concurrency=concurrency, stop_timeout=stop_timeout)
            self._thread.run(worker, waits_for_cleanup=True)

    def transaction(self) -> Transaction:
        """Returns an empty transaction, for acks and messages that take effect together or not at all."""
        return Transaction(self._twin.transaction())

    def process(
        self,
        queue: str,
        group: str,
        handler: Callable[[Message, Transaction], object],
        *,
        concurrency: int = 1,
        stop_timeout: Duration = STOP_TIMEOUT,
    ) -> None:
        """Commits a transaction for each message, on `concurrency` threads. See `skein.aio.Client.process`."""
        refuse_deferring(handler, is_blocking=True)
        with sigterm.caught(), closing(HandlerThreads()) as threads:

            async def handle(message: Message, twin: aio.Transaction) -> object:
                return await threads.run(handler, message, Transaction(twin))

            worker = self._twin.process(queue, group, handle, concurrency=concurrency, stop_timeout=stop_timeout)
            self._thread.run(worker, waits_for_cleanup=True)


def _connecting(twin: Callable[P, aio.Opening[aio.Client]]) -> Callable[P, Client]:
    def connect(*args: P.args, **kwargs: P.kwargs) -> Client:
        return Client(loop_thread().run(twin(*args, **kwargs)))

    return functools.update_wrapper(connect, twin)


connect = _connecting(aio.connect)

_open_clients: Resources = {}


@atexit.register
def _close_clients() -> None:
    """A program that ends without closing its client still gets its messages and acks sent."""
    for twin in list(_open_clients):
        if loop_thread().is_of_this_process():
            try:
                loop_thread().run(twin.__aexit__(None))
            except SkeinError as error:
                log.error("at exit: %r", str(error))
