"""Manages queues, consumer groups and topics."""

from datetime import datetime
from typing import Literal, Unpack

from google.protobuf.message import Message as Proto

from ._errors import OutcomeUnknown, Refused, SkeinError
from ._lookup import Lookup
from ._message import epoch_ms
from ._resource import Resource
from ._router import Response
from ._settings import QueueOptions, field_of, merged
from .broker.v1 import cluster_pb2 as cluster
from .broker.v1 import queues_pb2 as queues
from .broker.v1 import topics_pb2 as topics

# One end of a queue, an offset, or a time.
Position = Literal["first", "oldest", "earliest", "last", "newest", "next", "end", "latest"] | int | datetime

_ENDS = {
    **dict.fromkeys(("first", "oldest", "earliest"), queues.GROUP_START_FIRST),
    **dict.fromkeys(("last", "newest"), queues.GROUP_START_LAST),
    **dict.fromkeys(("next", "end", "latest"), queues.GROUP_START_NEXT),
}


class Admin(Resource):
    """The calls of a client that describe and change definitions. They return the messages of the schema."""

    def __init__(self, lookup: Lookup) -> None:
        super().__init__({})
        self._lookup = lookup
        self._router = lookup.router

    async def call(self, request: Proto, response: type[Response]) -> Response:
        """Makes any unary RPC of `skein.broker.v1`. It is repeated only while it certainly had no effect."""
        return await self._router.call(request, response, repeats=False)

    async def topology(self) -> cluster.Topology:
        """Describes the nodes and shards."""
        return (await self._router.call(cluster.GetClusterRequest(), cluster.GetClusterResponse, reads=True)).topology

    async def create_queue(
        self, name: str, settings: queues.QueueSettings | None = None, **options: Unpack[QueueOptions]
    ) -> queues.Queue:
        """Creates a queue, or returns the one that has this name and these settings."""
        request = queues.CreateQueueRequest(name=name, settings=merged(settings, options))
        return (await self._router.call(request, queues.CreateQueueResponse)).queue

    async def ensure_queue(
        self, name: str, settings: queues.QueueSettings | None = None, **options: Unpack[QueueOptions]
    ) -> queues.Queue:
        """Creates a queue if it is missing. One that exists stays as it is, whatever its settings."""
        settings = merged(settings, options)
        # Looking first needs no permission to create.
        if found := await self._find_queue(name):
            return found
        try:
            return await self.create_queue(name, settings)
        except SkeinError as error:
            if error.reason == "QUEUE_EXISTS" and (found := await self._find_queue(name)):
                return found
            raise

    async def get_queue(self, name: str) -> queues.Queue:
        """Describes a queue, with its counts and groups."""
        return await self._lookup.queue(name)

    async def update_queue(
        self, name: str, settings: queues.QueueSettings | None = None, *resets: str, **options: Unpack[QueueOptions]
    ) -> queues.Queue:
        """Changes the settings that are given, even as False or 0, and resets those that are `None` or in `resets`."""
        settings = merged(settings, options)
        fields = sorted({field.name for field, _ in settings.ListFields()} | set(map(field_of, options)))
        request = queues.UpdateQueueRequest(name=name, settings=settings, update_fields=[*fields, *resets])
        return (await self._router.call(request, queues.UpdateQueueResponse)).queue

    async def list_queues(self, prefix: str = "") -> list[queues.Queue]:
        """Lists queues by name."""
        found: list[queues.Queue] = []
        while True:
            request = queues.ListQueuesRequest(prefix=prefix, after=found[-1].name if found else "")
            page = await self._router.call(request, queues.ListQueuesResponse, reads=True)
            found.extend(page.queues)
            if not (page.more and page.queues):
                return found

    async def purge_queue(self, name: str) -> int:
        """Deletes all messages of a queue, and returns how many."""
        return (await self.call(queues.PurgeQueueRequest(name=name), queues.PurgeQueueResponse)).purged_messages

    async def delete_queue(self, name: str) -> None:
        """Deletes a queue with its groups and messages."""
        await self._delete(queues.DeleteQueueRequest(name=name), queues.DeleteQueueResponse, "QUEUE_NOT_FOUND")

    async def create_group(
        self, queue: str, group: str, start: Position = "first", filter: queues.Filter | None = None
    ) -> bool:
        """Creates a consumer group. Returns `False` if it exists; it then keeps its position and filter."""
        request = queues.CreateGroupRequest(queue=queue, group=group, position=_position(start), filter=filter)
        return (await self._router.call(request, queues.CreateGroupResponse, self._lookup.shard(queue))).created

    async def get_group(self, queue: str, group: str) -> queues.Group:
        """Describes a consumer group."""
        request, shard = queues.GetGroupRequest(queue=queue, group=group), self._lookup.shard(queue)
        return (await self._router.call(request, queues.GetGroupResponse, shard, reads=True)).group

    async def seek_group(self, queue: str, group: str, position: Position) -> None:
        """Moves a consumer group. Its consumers lose the messages that they hold, and go on from there."""
        request = queues.SeekGroupRequest(queue=queue, group=group, position=_position(position))
        await self._router.call(request, queues.SeekGroupResponse, self._lookup.shard(queue))

    async def delete_group(self, queue: str, group: str) -> None:
        """Deletes a consumer group."""
        request = queues.DeleteGroupRequest(queue=queue, group=group)
        await self._delete(request, queues.DeleteGroupResponse, "GROUP_NOT_FOUND")

    async def create_topic(self, name: str, alternate_queue: str = "") -> topics.Topic:
        """Creates a topic, or returns the one that has this name and alternate queue."""
        request = topics.CreateTopicRequest(name=name, alternate_queue=alternate_queue)
        return (await self._router.call(request, topics.CreateTopicResponse)).topic

    async def get_topic(self, name: str) -> topics.Topic:
        """Describes a topic, with its bindings."""
        return (await self._router.call(topics.GetTopicRequest(name=name), topics.GetTopicResponse, reads=True)).topic

    async def list_topics(self, prefix: str = "") -> list[topics.Topic]:
        """Lists topics by name."""
        found: list[topics.Topic] = []
        while True:
            request = topics.ListTopicsRequest(prefix=prefix, after=found[-1].name if found else "")
            page = await self._router.call(request, topics.ListTopicsResponse, reads=True)
            found.extend(page.topics)
            if not (page.more and page.topics):
                return found

    async def delete_topic(self, name: str) -> None:
        """Deletes a topic and its bindings. The queues stay."""
        await self._delete(topics.DeleteTopicRequest(name=name), topics.DeleteTopicResponse, "TOPIC_NOT_FOUND")

    async def bind(self, topic: str, queue: str, filter: queues.Filter | None = None) -> bool:
        """Makes a queue get the topic's messages that match `filter`. Returns `False` if it was bound so already."""
        request = topics.BindRequest(topic=topic, queue=queue, filter=filter)
        return (await self._router.call(request, topics.BindResponse)).changed

    async def unbind(self, topic: str, queue: str, filter: queues.Filter | None = None) -> bool:
        """Removes the binding with this filter. Returns `False` if there was none."""
        request = topics.UnbindRequest(topic=topic, queue=queue, filter=filter)
        return (await self._router.call(request, topics.UnbindResponse)).changed

    async def _find_queue(self, name: str) -> queues.Queue | None:
        try:
            return await self.get_queue(name)
        except Refused as error:
            if error.reason != "QUEUE_NOT_FOUND":
                raise
            return None

    async def _delete(self, request: Proto, response: type[Proto], gone: str) -> None:
        try:
            await self._router.call(request, response)
        except OutcomeUnknown as error:
            # An attempt whose answer was lost has deleted it.
            if error.reason != gone:
                raise


def _position(position: Position) -> queues.Position:
    if isinstance(position, datetime):
        return queues.Position(time_ms=epoch_ms(position, "a position"))
    if isinstance(position, int):
        return queues.Position(offset=position)
    if position not in _ENDS:
        raise ValueError(f"{position!r} is not a position; use 'first', 'next', 'last', an offset or a datetime")
    return queues.Position(start=_ENDS[position])
