"""The API for asyncio. Messages, settings and errors are those of `skein`."""

from ._client import Client, connect
from ._consumer import Consumer, Delivery
from ._outcome import Opening, Pending
from ._producer import Producer
from ._request import Requester
from ._transaction import Transaction

__all__ = ["Client", "Consumer", "Delivery", "Opening", "Pending", "Producer", "Requester", "Transaction", "connect"]
