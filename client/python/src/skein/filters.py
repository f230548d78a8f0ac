"""Builds the filters of consumer groups and of bindings."""

from ._message import as_bytes
from .broker.v1.queues_pb2 import Filter, FilterList, HeaderValue

__all__ = [
    "all_of",
    "any_of",
    "header_equals",
    "header_exists",
    "header_prefix",
    "key_equals",
    "key_matches",
    "key_prefix",
    "not_",
]


def key_equals(key: str | bytes) -> Filter:
    """Matches messages with exactly this key."""
    return Filter(key_equals=as_bytes(key, "a key"))


def key_prefix(prefix: str | bytes) -> Filter:
    """Matches messages whose key starts with `prefix`."""
    return Filter(key_prefix=as_bytes(prefix, "a key"))


def key_matches(pattern: str) -> Filter:
    """Matches keys of words between dots: `*` stands for one word, and `#` for any number of words."""
    return Filter(key_matches=pattern)


def header_exists(name: str) -> Filter:
    """Matches messages that have this header."""
    return Filter(header_exists=name)


def header_equals(name: str, value: str | bytes) -> Filter:
    """Matches messages whose header has exactly this value."""
    return Filter(header_equals=HeaderValue(name=name, value=as_bytes(value, "a header")))


def header_prefix(name: str, prefix: str | bytes) -> Filter:
    """Matches messages whose header starts with `prefix`."""
    return Filter(header_prefix=HeaderValue(name=name, value=as_bytes(prefix, "a header")))


def all_of(*filters: Filter) -> Filter:
    """Matches messages that match every filter."""
    return Filter(all=FilterList(filters=filters))


def any_of(*filters: Filter) -> Filter:
    """Matches messages that match at least one filter."""
    return Filter(any=FilterList(filters=filters))


def not_(filter: Filter) -> Filter:
    """Matches messages that do not match the filter."""
    negation = Filter()
    getattr(negation, "not").CopyFrom(filter)
    return negation
