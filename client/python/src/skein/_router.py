"""Keeps a connection to each node of one cluster, follows its leaders, and chooses the node for each call."""

import asyncio
import logging
import random
import time
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import TypeVar

import grpc
from google.protobuf.message import Message as Proto

from ._config import Config
from ._connection import Connection
from ._errors import Cause, OutcomeUnknown, Refused, closed, unavailable
from ._outcome import Signal, stop
from ._wire import cause_of, method_of, serialize
from .broker.v1 import broker_pb2, cluster_pb2, transactions_pb2

Response = TypeVar("Response", bound=Proto)
T = TypeVar("T")

log = logging.getLogger("skein")

# After the first answer, the other given servers have this long to tell their cluster.
_GIVEN_SERVERS_WAIT = 1.0
# Advertised addresses get this long, so that the first calls go straight to their leaders.
_ADVERTISED_WAIT = 0.1
# The pause before a node is asked again that has refused this client.
_REFUSED_PAUSE = 1.0
# A node has this part of the timeout to answer a call before another one is tried.
_ATTEMPTS_PER_TIMEOUT = 3
# For this long after a failure of the catalog's leader, calls that any node takes start elsewhere.
_AVOIDED_FOR = 2.0
_NAMESPACE_LEVEL = 3


def backoff(attempt: int) -> float:
    """Doubles from 5 ms to 500 ms, with jitter so that clients that failed together do not return together."""
    return min(0.005 * (1 << min(attempt, 7)), 0.5) * random.uniform(0.5, 1.0)


class Router:
    def __init__(self, config: Config) -> None:
        self.config = config
        self.cluster_id = ""
        self.feature_level = 0
        # Notified when a leader changes, and when a connection comes, goes or falls silent.
        self.changed = Signal()
        # Called at each change, to end the unary calls that have a better route. That is cheaper than a task for each.
        self._route_checks: set[Callable[[], None]] = set()
        self._accepted = Signal()
        self._connections: dict[str, Connection] = {}
        self._advertised: dict[int, str] = {}
        self._leaders: dict[int, tuple[int, int]] = {}
        self._watchers: set[asyncio.Task[None]] = set()
        self._authorization = config.authorization()
        self._is_closed = False

    async def connect(self) -> None:
        """Asks the given servers for their cluster, and pins it: no call goes to another one."""
        given = [self._dial(address) for address in self.config.servers]
        await self._until(lambda: any(map(_has_spoken, given)), self.config.timeout)
        strangers = [connection for connection in given if connection.address not in self._advertised.values()]
        await self._until(lambda: all(map(_has_answered, strangers)), _GIVEN_SERVERS_WAIT)
        await self._until(lambda: all(map(_has_answered, self._connections.values())), _ADVERTISED_WAIT)
        failures = [connection.failure for connection in given if connection.failure]
        foreign = [failure for failure in failures if failure.reason == "WRONG_CLUSTER"]
        if foreign:
            raise Refused(replace(foreign[0], message=f"the servers are of different clusters: {foreign[0].message}"))
        if not self._open():
            raise Refused(min(failures, key=lambda failure: failure.is_retryable, default=self._why_none()))

    async def close(self) -> None:
        self._is_closed = True
        await stop(*self._watchers)
        for connection in list(self._connections.values()):
            connection.node_id = 0
            await connection.channel.close(None)
        self.changed.notify()

    def leader(self, shard: int) -> int:
        """The node that leads the shard; 0 if none is known."""
        return self._leaders.get(shard, (0, 0))[1]

    def to_leader(self, shard: int) -> Connection | None:
        leader = self.leader(shard)
        return next((connection for connection in self._usable() if connection.node_id == leader), None)

    def leadership(self, shard: int) -> tuple[int, Connection | None]:
        """When this changes, a retry is worth making at once, and at the leader."""
        return self.leader(shard), self.to_leader(shard)

    def route(self, shard: int, attempt: int, forward_from: int = 1) -> Connection | Cause:
        """Chooses the leader and, from `forward_from` failures on, also the other nodes in turn, which forward."""
        leader, connections = self.to_leader(shard), self._usable()
        if not connections:
            return self._why_none()
        is_avoided = leader and shard == 0 and attempt == 0 and time.monotonic() - leader.failed_at < _AVOIDED_FOR
        if leader and not is_avoided and (attempt < forward_from or attempt % 2 == 0):
            return leader
        # No election follows if only this client has lost the leader.
        is_silent = any(each.is_silent and each.node_id == self.leader(shard) for each in self._open())
        if not leader and not is_silent and attempt + 1 < forward_from:
            return replace(unavailable("the leader of the shard is not connected"), never_sent=True)
        others = [connection for connection in connections if is_avoided or connection is not leader] or connections
        return min(others, key=lambda connection: connection.failed_at)

    def authorization(self) -> str:
        """Asks for the newest token. If that fails, the node judges the last one."""
        try:
            self._authorization = self.config.authorization()
        except Exception:
            log.exception("cannot get a token")
        return self._authorization

    def is_renewed(self, cause: Cause, authorization: str) -> bool:
        """Whether a call was refused for a token that has been replaced since."""
        return cause.reason == "CREDENTIALS_INVALID" and self.authorization() != authorization

    def note_accepted(self) -> None:
        self._accepted.notify()

    async def call(
        self, request: Proto, response: type[Response], shard: int = 0, *, reads: bool = False, repeats: bool = True
    ) -> Response:
        """Repeats a call until it is answered, or the timeout has passed. `repeats`: even if it may have had effect."""
        path, returned = method_of(request)
        if returned != response.__name__:
            raise TypeError(f"{path} returns {returned}, not {response.__name__}")
        deadline = time.monotonic() + self.config.timeout
        unknown: Cause | None = None
        told: Cause | None = None
        attempt = 0
        is_commit = isinstance(request, transactions_pb2.CommitRequest)
        # Send and Commit have a sequence. Any other change that arrives late could undo a later one.
        is_idempotent = reads or repeats and (is_commit or isinstance(request, broker_pb2.SendRequest))
        while True:
            authorization, leadership = self.authorization(), self.leadership(shard)
            route = self.route(shard, attempt)
            if not is_idempotent:
                route = await self._probed(route, shard, deadline)
            is_stale = self._staleness(route, shard) if is_idempotent else lambda: False
            answer = await self._attempt(route, path, request, response, authorization, deadline, is_stale)
            if not isinstance(answer, Cause):
                self.note_accepted()
                return answer
            if is_commit and answer.code == "ABORTED":
                # The sequence is used up, so no earlier attempt can commit either.
                raise Refused(answer)
            is_harmless = reads or answer.had_no_effect
            unknown = unknown if is_harmless else answer
            told, pause = answer.or_rather(told), backoff(attempt)
            goes_on = (is_harmless or repeats) and (told.is_retryable or self.is_renewed(answer, authorization))
            if not goes_on or time.monotonic() + pause >= deadline:
                raise OutcomeUnknown(told.after(unknown)) if unknown else Refused(told)
            if leadership == self.leadership(shard):
                await self.changed.wait(pause)
            attempt = attempt + 1 if leadership == self.leadership(shard) else 0

    async def _probed(self, route: Connection | Cause, shard: int, deadline: float) -> Connection | Cause:
        """Keeps a change off a link that is silent already. Its outcome would be unknown, and it might arrive late."""
        if isinstance(route, Cause) or not self._witnesses(route):
            return route
        is_stale = self._staleness(route, shard)
        probe = asyncio.create_task(asyncio.wait([route.probe()], timeout=self._attempt_timeout(deadline)))
        ended = await self._wait_for(route, probe, probe.cancel, is_stale)
        if ended and ended[0] and route.node_id:
            return route
        route.note_failed()
        return replace(unavailable(f"{route.address} does not answer"), never_sent=True)

    def _staleness(self, route: Connection | Cause, shard: int) -> Callable[[], bool]:
        """Returns a test of whether a call that starts now should be given up for another route."""
        if isinstance(route, Cause):
            return lambda: True
        leader = self.leader(shard) or route.node_id
        return lambda: route.should_be_left() or self.leader(shard) not in (0, leader)

    async def _attempt(
        self,
        route: Connection | Cause,
        path: str,
        request: Proto,
        response: type[Response],
        authorization: str,
        deadline: float,
        is_stale: Callable[[], bool],
    ) -> Response | Cause:
        if isinstance(route, Cause):
            return route
        method = route.channel.unary_unary(path, serialize, response.FromString)
        metadata = self.config.metadata(self.cluster_id, authorization)
        call = method(request, timeout=self._attempt_timeout(deadline), metadata=metadata)
        try:
            answer = await self._wait_for(route, call, call.cancel, is_stale)
        except grpc.aio.AioRpcError as error:
            cause = cause_of(error, route.address)
            if cause.is_retryable:
                route.note_failed()
            return cause
        if answer is None:
            return unavailable(f"{route.address} did not answer")
        route.note_received()
        return answer

    def _attempt_timeout(self, deadline: float) -> float:
        return min(self.config.timeout / _ATTEMPTS_PER_TIMEOUT, deadline - time.monotonic())

    async def _wait_for(
        self, route: Connection, answer: Awaitable[T], cancel: Callable[[], bool], is_stale: Callable[[], bool]
    ) -> T | None:
        """Waits for a node while its failure detector runs. Returns `None` if the route is given up or closed."""

        def check() -> None:
            if is_stale():
                cancel()

        def is_waiting() -> bool:
            return True

        self._route_checks.add(check)
        route.users.add(is_waiting)
        route.note_sent()
        try:
            return await answer
        except asyncio.CancelledError:
            # gRPC raises this too when the call is cancelled, or the channel is closed.
            if (task := asyncio.current_task()) and task.cancelling():
                raise
            return None
        finally:
            self._route_checks.discard(check)
            route.users.discard(is_waiting)

    def _notify(self) -> None:
        self.changed.notify()
        self._check_routes()

    def _check_routes(self) -> None:
        for check in self._route_checks:
            check()

    async def _until(self, condition: Callable[[], bool], timeout: float) -> None:
        deadline = time.monotonic() + timeout
        while not condition() and (left := deadline - time.monotonic()) > 0:
            await self.changed.wait(left)

    def _open(self) -> list[Connection]:
        return [connection for connection in self._connections.values() if connection.node_id]

    def _usable(self) -> list[Connection]:
        """A silent node is better than none."""
        connections = self._open()
        return [connection for connection in connections if not connection.is_silent] or connections

    def _witnesses(self, suspect: Connection) -> list[Connection]:
        return [each for each in self._open() if each.node_id != suspect.node_id and not each.is_silent]

    def _why_none(self) -> Cause:
        """That may pass, unless every given server refuses this client."""
        if self._is_closed:
            return closed("client")
        given = [self._connections[address] for address in self.config.servers]
        failures = [each.failure or unavailable(f"{each.address} does not answer") for each in given]
        if not any(failure.is_retryable for failure in failures):
            return replace(failures[0], never_sent=True)
        return replace(unavailable("; ".join(failure.message for failure in failures)), never_sent=True)

    def _dial(self, address: str) -> Connection:
        connection = self._connections[address] = Connection(address, self.config, self._witnesses)
        watcher = asyncio.create_task(self._keep(connection))
        self._watchers.add(watcher)
        watcher.add_done_callback(self._watchers.discard)
        return connection

    def _dial_missing(self) -> None:
        connected = {connection.node_id for connection in self._open()}
        for node_id, address in self._advertised.items():
            if node_id not in connected and address not in self._connections:
                self._dial(address)

    async def _keep(self, connection: Connection) -> None:
        monitor = asyncio.create_task(self._monitor(connection))
        try:
            await self._keep_watching(connection)
        finally:
            await stop(monitor)
        del self._connections[connection.address]
        await connection.channel.close(self.config.timeout)

    async def _monitor(self, connection: Connection) -> None:
        def on_change() -> None:
            log.info("%r %s", connection.address, "is silent" if connection.is_silent else "answers again")
            self._notify()

        while not connection.node_id:
            await self.changed.wait()
        await connection.monitor(on_change)

    async def _keep_watching(self, connection: Connection) -> None:
        """Watches the topology through an address for as long as that is given or advertised."""
        attempt = 0
        while connection.address in self.config.servers or connection.address in self._advertised.values():
            authorization = self.authorization()
            connection.failure = cause = await self._watch(connection, authorization)
            log.debug("lost sight of the topology at %r: %r", connection.address, str(cause))
            attempt = 0 if connection.node_id else attempt + 1
            if not cause.is_denial:
                # After a denial the connection stays in use, so that each call hears from the node itself.
                connection.node_id = 0
            self._notify()
            if not self.is_renewed(cause, authorization):
                await asyncio.sleep(backoff(attempt) if cause.is_retryable else _REFUSED_PAUSE)
                if cause.is_denial:
                    await self._accepted.wait()

    async def _watch(self, connection: Connection, authorization: str) -> Cause:
        request = cluster_pb2.WatchClusterRequest()
        path = method_of(request)[0]
        method = connection.channel.unary_stream(path, serialize, cluster_pb2.WatchClusterResponse.FromString)
        call = method(request, metadata=self.config.metadata(self.cluster_id, authorization))
        try:
            async for response in call:
                if refusal := self._check(connection.address, response.topology):
                    return refusal
                self._learn(connection, response.topology)
        except grpc.aio.AioRpcError as error:
            return cause_of(error, connection.address)
        finally:
            call.cancel()
        return unavailable(f"{connection.address} ended the stream")

    def _check(self, address: str, view: cluster_pb2.Topology) -> Cause | None:
        if self.cluster_id not in ("", view.cluster_id):
            sentence = f"{address} belongs to cluster {view.cluster_id}, not to {self.cluster_id}"
            return Cause("FAILED_PRECONDITION", "WRONG_CLUSTER", sentence)
        if self.config.namespace != "default" and view.feature_level < _NAMESPACE_LEVEL:
            sentence = f"namespaces need feature level {_NAMESPACE_LEVEL}; upgrade the cluster at {address}"
            return Cause("FAILED_PRECONDITION", "NAMESPACE_NOT_FOUND", sentence)
        return None

    def _learn(self, connection: Connection, view: cluster_pb2.Topology) -> None:
        is_news = connection.node_id != view.answering_node_id
        connection.node_id, connection.failure = view.answering_node_id, None
        self.cluster_id = view.cluster_id
        self.feature_level = max(self.feature_level, view.feature_level)
        for shard in view.shards:
            # A later term counts, and within a term the news that it has a leader.
            known = self._leaders.get(shard.shard_id, (-1, 0))
            if (shard.term, bool(shard.leader_node_id)) > (known[0], bool(known[1])):
                self._leaders[shard.shard_id] = shard.term, shard.leader_node_id
                is_news = True
        if not self.config.only_given_servers:
            self._advertised = {node.node_id: node.grpc_address for node in view.nodes if node.grpc_address}
            self._dial_missing()
        self._note_unreachable(view)
        if is_news:
            self.changed.notify()
        self._check_routes()

    def _note_unreachable(self, view: cluster_pb2.Topology) -> None:
        """A node that reaches no majority is itself the one that is cut off."""
        joined = [node for node in view.nodes if node.grpc_address]
        lost = {node.node_id for node in joined if not node.reachable}
        if 2 * len(lost) >= len(joined):
            lost = {view.answering_node_id}
        for connection in self._open():
            if connection.node_id in lost:
                connection.note_failed()


def _has_answered(connection: Connection) -> bool:
    return bool(connection.node_id or connection.failure)


def _has_spoken(connection: Connection) -> bool:
    """Whether a node is there, even one that refuses this client."""
    return bool(connection.node_id or connection.failure and not connection.failure.is_retryable)
