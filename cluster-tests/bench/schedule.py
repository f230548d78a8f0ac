"""Decides which clusters run, and in which order."""

from dataclasses import dataclass

from loads import OLD, SOLOS, SYSTEMS

DEFAULT_SYSTEMS = [system for system in SYSTEMS if system not in SOLOS]

# The systems of one tuple share a cluster. The clusters of one list share a client, and follow each other.
GROUPS: list[list[tuple[str, ...]]] = [
    [("skein-amqp",), ("rabbitmq",)],
    [("skein-kafka",), ("kafka", "kafka-fsync")],
    [("nats",)],
]


@dataclass(frozen=True)
class Turn:
    """One cluster, from its start to its end."""

    systems: list[str]
    has_faults: bool
    tool_rounds: int


def wanted_systems(named: list[str]) -> list[str]:
    """`old` stands for the latest release beside each of this tree's systems that is named."""
    olds = [OLD[system] for system in named if system in OLD and "old" in named]
    return [system for system in named if system != "old"] + olds if olds else named or DEFAULT_SYSTEMS


def turns(systems: list[str], rounds: int) -> list[Turn]:
    """Systems that are compared closely get a new cluster in each round, in alternating order. The others get one
    between the rounds, and repeat the tools on it, because Kafka takes minutes to warm up."""
    pairs = [(now, old) for now, old in OLD.items() if now in ("skein", *SOLOS) or old in systems]
    alternating = [(system, pair[0] in SOLOS) for pair in pairs for system in pair if system in systems]
    others, order = set(systems) - set(dict(alternating)), []
    for number in range(rounds):
        for system, is_solo in alternating[:: -1 if number % 2 else 1]:
            order.append(Turn([system], number == rounds - 1 and not is_solo, 1))
        for cluster in (cluster for group in GROUPS[number::rounds] for cluster in group):
            if present := [system for system in cluster if system in others]:
                order.append(Turn(present, True, rounds))
    return order
