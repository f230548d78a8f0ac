"""A queue's settings as plain Python values, and their conversion to the schema's."""

from collections.abc import Mapping
from typing import Any, Literal, TypedDict

from ._message import Duration, whole_ms
from .broker.v1 import queues_pb2 as queues


class QueueOptions(TypedDict, total=False):
    """The keywords of `create_queue`, `ensure_queue` and `update_queue`. `None` means the default."""

    max_deliveries: int | None
    dead_letter_queue: str | None
    dead_letter_route: queues.DeadLetterRoute | None
    lease: Duration | None
    redelivery_delay: Duration | None
    redelivery_delay_max: Duration | None
    redelivery_delay_multiplier: int | None
    retention: Literal["until-acked", "limits"] | None
    max_age: Duration | None
    max_messages: int | None
    max_bytes: int | None
    overflow: Literal["reject-publish", "drop-oldest"] | None
    limits_spare_leased: bool | None
    message_ttl: Duration | None
    single_active_consumer: bool | None
    expires: Duration | None
    priority_max: int | None
    lower_priority_percent: int | None
    order_by_key: bool | None
    dedup_window: Duration | None
    partitions: int | None
    partitioner: Literal["jump", "murmur2"] | None
    park: Duration | None
    drop_exhausted: bool | None
    compaction: bool | queues.Compaction | None
    kafka_config: Mapping[str, str] | None


_WORDS: dict[str, dict[str, int]] = {
    "retention": {"until-acked": queues.RETENTION_UNTIL_ACKED, "limits": queues.RETENTION_LIMITS},
    "overflow": {"reject-publish": queues.OVERFLOW_REJECT_PUBLISH, "drop-oldest": queues.OVERFLOW_DROP_OLDEST},
    "partitioner": {"jump": queues.PARTITIONER_UNSPECIFIED, "murmur2": queues.PARTITIONER_MURMUR2},
}
# The widest field. The node checks each setting's own range.
_MS_MAX = (1 << 64) - 1


def merged(settings: queues.QueueSettings | None, options: QueueOptions) -> queues.QueueSettings:
    """Returns a copy of `settings`, in which the keywords replace their fields."""
    # A request takes whatever protobuf takes for a message, such as a dict.
    result = queues.CreateQueueRequest(settings=settings).settings
    for keyword, value in options.items():
        field: Any = field_of(keyword)
        converted = _converted(keyword, value)
        result.ClearField(field)
        try:
            result.MergeFrom(queues.QueueSettings(**{field: converted}))
        except (TypeError, ValueError) as error:
            kind = TypeError if isinstance(error, TypeError) else ValueError
            raise kind(f"{keyword} cannot be {value!r}: {error}") from None
    return result


def field_of(keyword: str) -> str:
    if keyword not in QueueOptions.__annotations__:
        raise TypeError(f"{keyword!r} is not a setting; there are {', '.join(QueueOptions.__annotations__)}")
    return keyword if keyword in queues.QueueSettings.DESCRIPTOR.fields_by_name else f"{keyword}_ms"


def _converted(keyword: str, value: Any) -> Any:
    if value is None:
        return None
    if words := _WORDS.get(keyword):
        if value not in words:
            raise ValueError(f"{keyword} must be {' or '.join(map(repr, words))}, not {value!r}")
        return words[value]
    if keyword == "compaction" and isinstance(value, bool):
        return queues.Compaction() if value else None
    return whole_ms(value, keyword, _MS_MAX) if field_of(keyword).endswith("_ms") else value
