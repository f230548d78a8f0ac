"""Which partition a key belongs to. All clients and nodes must agree on that."""

import struct

import google_crc32c

from .broker.v1 import message_pb2, queues_pb2

_U32 = 2**32 - 1
_U64 = 2**64 - 1


def count_of(queue: queues_pb2.Queue) -> int:
    """0 for a queue without partitions, and for a partition, whose settings are those of the whole."""
    return queue.settings.partitions if queue.shard_id == 0 else 0


def key_of(message: message_pb2.Message) -> bytes:
    """The id stands in for a key, so that a repeated message reaches the partition that remembers it."""
    return message.key or message.message_id.encode()


def partition_of(key: bytes, partitioner: int, count: int) -> int:
    if partitioner == queues_pb2.PARTITIONER_MURMUR2:
        return (murmur2(key) & 0x7FFF_FFFF) % count
    return jump(key, count)


def jump(key: bytes, count: int) -> int:
    """The jump consistent hash of Lamping and Veach, of the key's CRC-32C, in integer arithmetic."""
    state: int = google_crc32c.value(key)
    partition = 0
    while True:
        state = (state * 2_862_933_555_777_941_757 + 1) & _U64
        following = ((partition + 1) << 31) // ((state >> 33) + 1)
        if following >= count:
            return partition
        partition = following


def murmur2(key: bytes) -> int:
    """Appleby's MurmurHash2, with Kafka's seed."""
    factor, whole = 0x5BD1_E995, len(key) & ~3
    state = 0x9747_B28C ^ len(key)
    for (word,) in struct.iter_unpack("<I", key[:whole]):
        word = word * factor & _U32
        state = (state * factor ^ (word ^ word >> 24) * factor) & _U32
    if whole < len(key):
        state = (state ^ int.from_bytes(key[whole:], "little")) * factor & _U32
    state = (state ^ state >> 13) * factor & _U32
    return state ^ state >> 15
