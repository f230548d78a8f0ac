"""For the tests of applications: a real node, and deliveries and transactions that need none.

The pytest fixtures are in `skein.testing.fixtures`.
"""

from ._fakes import AsyncFakeDelivery, AsyncFakeTransaction, FakeDelivery, FakeTransaction
from ._node import Node

__all__ = ["AsyncFakeDelivery", "AsyncFakeTransaction", "FakeDelivery", "FakeTransaction", "Node"]
