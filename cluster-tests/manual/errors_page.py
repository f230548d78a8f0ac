"""Generates errors.md from the schema's enum `Reason`, whose own comment names the reasons that are worth a retry."""

import re
from collections.abc import Iterator

from markup import read, table

OPENING = """\
# Errors

When a call fails, Skein gives a reason for programs and a message for people. This page lists every reason. Let your
code decide by the reason, and log the message. The command line prints both:

```shell
$ skein queue show odrers
skein: there is no queue "odrers"; correct the name, or create it (skein queue create odrers) (QUEUE_NOT_FOUND); …
```

Over gRPC, the reason is in the trailer `skein-reason`. The status code is less exact: many reasons share a code, and
some come with more than one. [AMQP](../build-services/amqp.md) and [Kafka](../build-services/kafka.md) clients get the
error codes of their own protocols instead."""

TEMPORARY = """\
## Errors that are worth a retry

The same call may succeed a moment later, possibly on another node. So may a call that fails without a reason, such as
with `UNAVAILABLE` after a lost connection. In that case, and after `OUTCOME_UNKNOWN`, the first attempt may have taken
effect: see [the guarantees](../learn/guarantees.md)."""

OTHERS = """\
## Other errors

Repeating the call does not help until the call or the state of the cluster has changed."""


def blocks() -> Iterator[str]:
    before, after = read("proto/schema/skein/broker/v1/message.proto").split("\nenum Reason {\n")
    temporary = re.findall(r"\w+", before.split("These are worth a retry")[1].split(".")[0])
    values = re.findall(r"((?: *//.*\n)*) *(\w+) = [1-9]", after.split("\n}")[0])
    reasons = sorted((name, re.sub(r"(?m)^ *//", "", comment)) for comment, name in values)
    yield OPENING
    for opening, is_temporary in ((TEMPORARY, True), (OTHERS, False)):
        yield opening
        rows = [(f"`{name}`", text) for name, text in reasons if (name in temporary) == is_temporary]
        yield table(["Reason", "Meaning"], rows)
