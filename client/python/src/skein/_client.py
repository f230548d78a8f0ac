"""Connects to a cluster, and opens producers, consumers and requesters."""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from typing import Any, Self

from ._admin import Admin
from ._config import Config, Options, Pem
from ._consumer import Consumer, ConsumerSettings
from ._errors import Refused, closed
from ._handlers import refuse_deferring
from ._lookup import Lookup
from ._loops import STOP_TIMEOUT
from ._message import Duration, Sendable, Stored, seconds, to_wire
from ._outcome import Opening
from ._producer import Producer, ProducerSettings
from ._request import SERVER_GROUP, Handler, Requester, Serving
from ._resource import Resources
from ._router import Router
from ._sigterm import sigterm
from ._transaction import Committer, Processing, Processor, Transaction
from ._worker import Job, Worker, current_worker


def connect(
    servers: str | Sequence[str] | None = None,
    *,
    namespace: str | None = None,
    user: str | None = None,
    password: str | None = None,
    token: str | Callable[[], str] | None = None,
    tls: bool | None = None,
    ca: Pem | None = None,
    cert: Pem | None = None,
    key: Pem | None = None,
    tls_server_name: str | None = None,
    only_given_servers: bool | None = None,
    timeout: Duration = 10.0,
) -> Opening["Client"]:
    """Connects to the cluster of `servers`, given as host:port; one that answers is enough.

    Without `servers`, what is not given comes from SKEIN_SERVERS and the other variables of the command line.
    A function as `token` is asked before each call, and must not block. `timeout` bounds a call with its retries.
    """
    options = Options(
        servers, only_given_servers, tls, ca, cert, key, tls_server_name, user, password, token, namespace
    )
    config = Config(options.with_environment(), seconds(timeout, "timeout"))
    return Opening(lambda: Client._open(config))


class Client(Admin):
    """A connection to a cluster, for one event loop. Closing it closes its producers, consumers and requesters."""

    def __init__(self, router: Router) -> None:
        super().__init__(Lookup(router))
        self._resources: Resources = {}
        self._committer = Committer(self._lookup)
        self._workers: set[Worker[Any]] = set()
        self._is_stopped = False

    @classmethod
    async def _open(cls, config: Config) -> Self:
        router = Router(config)
        try:
            await router.connect()
        except BaseException:
            await router.close()
            raise
        return cls(router)

    async def send(self, queue: str, *messages: Sendable, mandatory: bool = False) -> Stored:
        """Publishes messages as one batch, all or none, and returns where the first is stored."""
        return await self._lookup.send(queue, [to_wire(message) for message in messages], mandatory)

    def producer(
        self,
        queue: str,
        *,
        mandatory: bool = False,
        window_messages: int = 16_384,
        window_bytes: int = 8 << 20,
        timeout: Duration = 60.0,
    ) -> Opening[Producer]:
        """Opens a producer for a queue or a topic.

        The window bounds what is unconfirmed for each partition. Messages fail once nothing was confirmed for
        `timeout`. With `mandatory`, a topic refuses messages that no queue wants.
        """
        settings = ProducerSettings(mandatory, window_messages, window_bytes, seconds(timeout, "timeout"))
        return Opening(lambda: Producer._open(self._lookup, self._resources, queue, settings))

    def consumer(
        self,
        queue: str,
        group: str = "default",
        *,
        credit_messages: int = 100,
        credit_bytes: int = 8 << 20,
        auto_extend: bool = False,
        priority: int = 0,
        exclusive: bool = False,
        name: str | None = None,
    ) -> Opening[Consumer]:
        """Opens a consumer. A group that does not exist is created, and starts at the oldest message.

        The credit bounds what is delivered and not settled. `auto_extend` keeps the leases of messages alive until
        they are settled, for work that takes longer than the queue's lease.
        """
        settings = ConsumerSettings(credit_messages, credit_bytes, priority, auto_extend, exclusive, name)
        return Opening(lambda: Consumer._open(self._lookup, self._resources, queue, group, settings))

    def requester(self) -> Opening[Requester]:
        """Opens a requester, with a private reply queue that is deleted when it is closed."""
        return Opening(lambda: Requester._open(self._lookup, self._resources))

    async def serve(
        self, queue: str, handler: Handler, *, concurrency: int = 64, stop_timeout: Duration = STOP_TIMEOUT
    ) -> None:
        """Answers requests until the client is closed, and stops gracefully like `process`.

        If the handler raises `ErrorReply`, the requester gets that error. Other exceptions, and a handler that
        returns before its work has run, are treated as in `process`.
        """
        refuse_deferring(handler, is_blocking=False)
        await self._work(queue, SERVER_GROUP, Serving(self._lookup, handler), concurrency, stop_timeout)

    def transaction(self) -> Transaction:
        """Returns an empty transaction, for acks and messages that take effect together or not at all."""
        return Transaction(self._committer)

    async def process(
        self,
        queue: str,
        group: str,
        handler: Processor,
        *,
        concurrency: int = 64,
        stop_timeout: Duration = STOP_TIMEOUT,
    ) -> None:
        """Commits a transaction for each message, until the client is closed.

        The handler gets a message and a transaction that acks it, and adds its results. It may run more than once for
        a message, but only one run's results are published. If it raises, or the transaction is refused, the message
        is nacked; see also `Reject` and `RetryAfter`. While a destination is full or unavailable, the worker waits and
        keeps the message.

        After `close`, Ctrl-C or a cancellation, no more handlers begin, and those that run have `stop_timeout` to
        finish and commit. In the main thread, SIGTERM closes the client in this way, unless the program handles it.

        If the handler returns work that has yet to run, such as a coroutine, a generator or a future, this raises
        `TypeError`, and the message stays in its queue.
        """
        refuse_deferring(handler, is_blocking=False)
        self._committer.require_level()
        await self._work(queue, group, Processing(self._committer, handler), concurrency, stop_timeout)

    async def _work(self, queue: str, group: str, job: Job[Any], concurrency: int, stop_timeout: Duration) -> None:
        if concurrency < 1:
            raise ValueError("concurrency must be at least 1")
        worker = Worker(job, concurrency, seconds(stop_timeout, "stop_timeout"))
        opening = self.consumer(queue, group, credit_messages=concurrency, auto_extend=True)
        with sigterm.caught():
            if self._is_stopped:
                raise Refused(closed("client"))
            self._workers.add(worker)
            try:
                with sigterm.calling(worker.stop):
                    await worker.run(opening)
            finally:
                self._workers.remove(worker)
            if sigterm.is_received:
                # Their handlers may use this client, and the program may exit once this returns.
                await sigterm.until_all_stopped()
            if sigterm.is_received or self._deferred_close:
                await self.close()

    def _stop_taking(self) -> None:
        self._is_stopped = True
        for worker in self._workers:
            worker.stop()
        for resource in self._resources:
            resource._stop_taking()

    def _waits_for_caller(self) -> bool:
        return current_worker.get() in self._workers or any(each._waits_for_caller() for each in self._resources)

    def _forget_caller(self) -> None:
        for resource in self._resources:
            resource._forget_caller()

    async def _close(self) -> None:
        try:
            # Until they have finished, handlers and loops may use all that the client has opened.
            loops = [each._loops.until_settled() for each in self._resources if isinstance(each, Consumer)]
            await asyncio.gather(*loops, *(worker.ended.wait() for worker in self._workers))
        finally:
            async with AsyncExitStack() as stack:
                stack.push_async_callback(self._router.close)
                for resource in list(self._resources):
                    stack.push_async_exit(resource)
