"""The connection to one node, and the failure detector that notices when it goes silent."""

import asyncio
import math
import time
from collections.abc import Callable

import grpc

from ._config import Config
from ._errors import Cause
from ._outcome import Signal, stop
from ._wire import cause_of

# Every release answers this from memory, without a login.
_PROBE = "/grpc.health.v1.Health/Check"
# A node is probed after a silence of this part of the time without traffic, within these limits. With the upper one,
# an idle consumer still moves within a second.
_QUIET_PART, _QUIET_MIN, _QUIET_MAX = 0.05, 0.075, 0.6
# The limits of a probe's timeout. Beyond the upper one, gRPC's keepalive decides.
_TIMEOUT_MIN, _TIMEOUT_MAX = 0.15, 5.0
# The round trips of a probe on a new connection: TCP, TLS, HTTP/2's settings, and the call.
_DIAL_ROUND_TRIPS = 4
# The round trip is the least of all probes. Several are sent at first, since one may meet a blocked event loop.
_FIRST_PROBES = 3
# It is never taken to be longer than this, which spans the globe.
_ROUND_TRIP_MAX = 0.3
# A node that answers within this time of being given up was only slow.
_FALSE_ALARM_WITHIN = 2.0
# A silent node must answer for this long before it is used again, twice as long after each relapse.
_RECOVERY_MIN, _RECOVERY_MAX, _RECOVERY_PROBE_INTERVAL = 1.0, 16.0, 0.25
# How fast pauses, false alarms and relapses are forgotten.
_HALF_LIFE = 30.0


class Connection:
    def __init__(self, address: str, config: Config, witnesses: Callable[["Connection"], list["Connection"]]) -> None:
        """`witnesses` returns the connections to other nodes that could be used instead."""
        self.address = address
        self.channel = config.open_channel(address)
        # The node that answers here; 0 while none does.
        self.node_id = 0
        self.failure: Cause | None = None
        # When the node last was silent, cut off from its peers, or unable to serve a call.
        self.failed_at = -math.inf
        self.is_silent = False
        # For each call and stream on this connection: whether it waits for the node.
        self.users: set[Callable[[], bool]] = set()
        self._config = config
        self._witnesses = witnesses
        self._heard_at = self._used_at = time.monotonic()
        self._used = Signal()
        self._probe: asyncio.Task[bool] | None = None
        self._round_trip = _ROUND_TRIP_MAX
        self._raised_timeout, self._recovery = _Peak(), _Peak()

    def note_sent(self) -> None:
        self._used_at = time.monotonic()
        self._used.notify()

    def note_received(self) -> None:
        self._heard_at = self._used_at = time.monotonic()
        self._used.notify()

    def note_failed(self) -> None:
        self.failed_at = time.monotonic()

    def should_be_left(self) -> bool:
        return self.is_silent and bool(self._witnesses(self))

    def probe(self) -> asyncio.Task[bool]:
        """Tells whether the node answers. All callers share one probe, so that they cannot pile up at a slow node."""
        if self._probe is None or self._probe.done():
            self._probe = asyncio.create_task(self._measure())
        return self._probe

    async def monitor(self, on_change: Callable[[], None]) -> None:
        """Keeps `is_silent` up to date."""
        first_probes = _FIRST_PROBES
        try:
            while True:
                if first_probes:
                    first_probes -= 1
                else:
                    await self._until_quiet()
                probe = self.probe()
                if await self._stays_silent(probe):
                    self.is_silent = True
                    self.note_failed()
                    on_change()
                    await self._until_recovered(probe)
                    self.is_silent = False
                    on_change()
        finally:
            if self._probe:
                await stop(self._probe)

    async def _until_quiet(self) -> None:
        """Returns when something waits for the node, nothing has arrived for a while, and there is another node."""
        await asyncio.sleep(_QUIET_MIN)
        while True:
            now = time.monotonic()
            quiet = min(max((now - self._used_at) * _QUIET_PART, _QUIET_MIN), _QUIET_MAX)
            left = self._heard_at + quiet - now
            if left > _QUIET_MIN:
                await self._used.wait(left)
            elif left > 0:
                await asyncio.sleep(left)
            elif not any(is_waiting() for is_waiting in self.users):
                await self._used.wait()
                await asyncio.sleep(_QUIET_MIN)
            elif self._witnesses(self):
                return
            else:
                await asyncio.sleep(_QUIET_MAX)

    async def _stays_silent(self, probe: asyncio.Task[bool]) -> bool:
        """The timeout passes in steps that each need another node's answer. So it stretches by itself while the event
        loop is blocked, the client's own link is congested, or all nodes are slow."""
        heard_at, step = self._heard_at, self._timeout() / (2 + _DIAL_ROUND_TRIPS)
        await asyncio.wait([probe], timeout=step)
        await self._witnessed_step(probe, step)
        if probe.done() or self._heard_at != heard_at:
            return False
        # The probe may be queued behind a large message, whose progress gRPC does not show. A new connection is not.
        async with self._config.open_channel(self.address) as channel:
            second = asyncio.create_task(_answers(channel))
            try:
                for _ in range(_DIAL_ROUND_TRIPS):
                    await self._witnessed_step(probe, step)
                is_alive = second.done() and second.result()
            finally:
                await stop(second)
        if is_alive:
            self._lengthen_timeout()
        return not (is_alive or probe.done() or self._heard_at != heard_at)

    async def _witnessed_step(self, probe: asyncio.Task[bool], step: float) -> None:
        """Waits until `step` has passed and another node has answered, or until the probe has ended."""
        while not probe.done():
            end = time.monotonic() + step
            others = [witness.probe() for witness in self._witnesses(self)]
            await asyncio.wait([probe, *others], timeout=_QUIET_MAX, return_when=asyncio.FIRST_COMPLETED)
            await asyncio.wait([probe], timeout=end - time.monotonic())
            if any(other.done() and not other.cancelled() and other.result() for other in others):
                return

    async def _until_recovered(self, probe: asyncio.Task[bool]) -> None:
        await asyncio.wait([probe], timeout=_FALSE_ALARM_WITHIN + self._timeout())
        if probe.done() and probe.result():
            self._lengthen_timeout()
        await probe
        needed = min(max(2 * self._recovery.value(), _RECOVERY_MIN), _RECOVERY_MAX)
        steady_since = time.monotonic()
        while time.monotonic() - steady_since < needed:
            await asyncio.sleep(_RECOVERY_PROBE_INTERVAL)
            overdue = time.monotonic() + self._timeout()
            is_answered = self.node_id and await self.probe()
            if not is_answered or time.monotonic() > overdue:
                steady_since = time.monotonic()
                if is_answered:
                    # Otherwise a node whose link has become slower would never be used again.
                    self._lengthen_timeout()
        self._recovery.raise_to(needed)

    async def _measure(self) -> bool:
        sent_at = time.monotonic()
        if not await _answers(self.channel):
            return False
        self._heard_at = time.monotonic()
        took = self._heard_at - sent_at
        self._round_trip = min(self._round_trip, took)
        if not self.is_silent:
            # One long pause says little about the next, so it at most doubles the timeout.
            self._raised_timeout.raise_to(2 * min(took, self._timeout()))
        return True

    def _timeout(self) -> float:
        least = _TIMEOUT_MIN + _DIAL_ROUND_TRIPS * self._round_trip
        return min(max(least, self._raised_timeout.value()), _TIMEOUT_MAX)

    def _lengthen_timeout(self) -> None:
        self._raised_timeout.raise_to(2 * self._timeout())


class _Peak:
    """A maximum that decays exponentially."""

    def __init__(self) -> None:
        self._value, self._at = 0.0, time.monotonic()

    def value(self) -> float:
        return self._value * math.exp2((self._at - time.monotonic()) / _HALF_LIFE)

    def raise_to(self, value: float) -> None:
        self._value, self._at = max(value, self.value()), time.monotonic()


async def _answers(channel: grpc.aio.Channel) -> bool:
    """A refusal is an answer too. There is no deadline: gRPC's keepalive ends a probe on a dead connection."""
    try:
        method: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(_PROBE)
        await method(b"")
    except grpc.aio.AioRpcError as error:
        cause = cause_of(error, "")
        return bool(cause.reason) or not cause.is_retryable
    except grpc.aio.UsageError:
        # The channel is closed.
        return False
    return True
