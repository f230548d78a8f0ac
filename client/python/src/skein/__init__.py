"""The client of Skein, a replicated message queue. This is the blocking API; `skein.aio` has the same for asyncio."""

from . import aio, filters
from ._blocking import Client, Consumer, Delivery, Pending, Producer, Requester, Transaction, connect
from ._errors import AlreadyProcessed, ErrorReply, LeaseLost, OutcomeUnknown, Refused, RequestTimeout, SkeinError
from ._handlers import Reject, RetryAfter
from ._message import Message, Stored
from ._settings import QueueOptions
from .broker.v1.queues_pb2 import Filter, Group, Queue, QueueSettings
from .broker.v1.topics_pb2 import Topic

__version__ = "0.4.0"

__all__ = [
    "AlreadyProcessed",
    "Client",
    "Consumer",
    "Delivery",
    "ErrorReply",
    "Filter",
    "Group",
    "LeaseLost",
    "Message",
    "OutcomeUnknown",
    "Pending",
    "Producer",
    "Queue",
    "QueueOptions",
    "QueueSettings",
    "Refused",
    "Reject",
    "RequestTimeout",
    "Requester",
    "RetryAfter",
    "SkeinError",
    "Stored",
    "Topic",
    "Transaction",
    "aio",
    "connect",
    "filters",
]
