"""Runs the commands of tools.txt in one JVM, against Skein or Kafka, and checks what they print."""

import json
import re
import subprocess
import threading
import time
from pathlib import Path

from apache import HERE, QUICK, SERVERS, Java, Kafka
from harness import Skein

RUN_LIMIT_S = 600
# How long a change may take to reach the broker that is asked.
PROPAGATION_LIMIT_S = 15

CLASSES = {
    "acls": "AclCommand",
    "broker-api-versions": "BrokerApiVersionsCommand",
    "client-metrics": "ClientMetricsCommand",
    "cluster": "ClusterTool",
    "configs": "ConfigCommand",
    "console-consumer": "consumer.ConsoleConsumer",
    "console-producer": "ConsoleProducer",
    "console-share-consumer": "consumer.ConsoleShareConsumer",
    "consumer-groups": "consumer.group.ConsumerGroupCommand",
    "delegation-tokens": "DelegationTokenCommand",
    "delete-records": "DeleteRecordsCommand",
    "features": "FeatureCommand",
    "get-offsets": "GetOffsetShell",
    "groups": "GroupsCommand",
    "leader-election": "LeaderElectionCommand",
    "log-dirs": "LogDirsCommand",
    "metadata-quorum": "MetadataQuorumCommand",
    "producer-perf-test": "ProducerPerformance",
    "reassign-partitions": "reassign.ReassignPartitionsCommand",
    "share-groups": "consumer.group.ShareGroupCommand",
    "streams-application-reset": "StreamsResetter",
    "streams-groups": "streams.StreamsGroupCommand",
    "topics": "TopicCommand",
    "transactions": "TransactionsCommand",
}

KAFKA_SETTINGS = {
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "super.users": "User:ANONYMOUS",
    "group.initial.rebalance.delay.ms": "0",
    "offsets.topic.num.partitions": "1",
    "share.coordinator.state.topic.num.partitions": "1",
    "transaction.state.log.num.partitions": "1",
}


def assignment(topic: str, *replicas: list[int]) -> object:
    return {
        "version": 1,
        "partitions": [{"topic": topic, "partition": n, "replicas": r} for n, r in enumerate(replicas)],
    }


FILES = {
    "two.json": assignment("single", [1, 2], [2, 3]),
    "three.json": assignment("single", [1, 2, 3], [1, 2, 3]),
    "part.json": assignment("orders", [1, 2]),
    # Each shard has partitions in all three hundreds, so this is never in effect.
    "move.json": assignment("wide", *([1 + n // 100] for n in range(300))),
    "topics.json": {"version": 1, "topics": [{"topic": "orders"}]},
    "records.json": {"version": 1, "partitions": [{"topic": "lines", "partition": 0, "offset": 2}]},
}


def execute(jvm: subprocess.Popen[str], command: str) -> str:
    assert jvm.stdin is not None
    assert jvm.stdout is not None
    command, _, lines = command.partition(" <<< ")
    tool, *arguments = command.split()
    main = f"org.apache.kafka.tools.{CLASSES[tool]}" if tool in CLASSES else tool
    # This tool takes the option after its subcommand.
    place = int(tool == "cluster")
    arguments[place:place] = ["--bootstrap-server", SERVERS]
    print(main, lines, *arguments, sep="\t", file=jvm.stdin, flush=True)
    output = ""
    for line in jvm.stdout:
        output += " ".join(line.split()) + "\n"
        if re.fullmatch(r"exit -?\d+\n", line):
            return output
    raise RuntimeError(f"the JVM has ended in {command}: {output}")


def check(jvm: subprocess.Popen[str], broker: str, entry: str) -> tuple[str, list[str]]:
    """Returns the output of an entry's command, and the expectations that it does not meet."""
    command, *lines = (line.strip() for line in entry.strip().splitlines())
    lines = [line.removeprefix(f"{broker}: ") for line in lines]
    expected = [line for line in lines if not line.startswith(("skein: ", "kafka: "))]
    if not any(line.startswith("exit ") for line in expected):
        expected += ["exit 0", "not Exception|Error"]
    deadline = time.monotonic() + (PROPAGATION_LIMIT_S if re.search("describe|list|verify", command) else 0)
    while True:
        output = execute(jvm, command)
        unmet = [e for e in expected if bool(re.search(e.removeprefix("not "), output, re.M)) == e.startswith("not ")]
        if not unmet or time.monotonic() >= deadline:
            return f"$ {command}\n{output}", unmet
        time.sleep(0.5)


def run(node: Path | None, java: Java, scratch: Path) -> bool:
    """Without a node's program, it runs against Kafka."""
    kafka = Kafka(java, scratch / "kafka", extra=KAFKA_SETTINGS)
    kafka.jvm_options = QUICK
    broker = Skein(node, scratch / "skein") if node else kafka
    for name, content in FILES.items():
        (scratch / name).write_text(json.dumps(content))
    script = re.sub(r"(?m)^#.*\n|\\\n *", "", (HERE / "tools.txt").read_text())
    entries, failures, pipe = script.split("\n$ ")[1:], 0, subprocess.PIPE
    command = java.command("proof.Tools", (*QUICK, "-Dorg.slf4j.simpleLogger.logFile=tools.log"))
    with broker, subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, cwd=scratch) as jvm:
        watchdog = threading.Timer(RUN_LIMIT_S, jvm.kill)
        watchdog.daemon = True
        watchdog.start()
        for entry in entries:
            output, unmet = check(jvm, broker.name, entry)
            with (scratch / "transcript.log").open("a") as transcript:
                transcript.write(output)
            if unmet:
                failures += 1
                print(f"{output[:1500]}\nexpected: {unmet}\n", flush=True)
    print(f"{broker.name}: {len(entries) - failures} of {len(entries)} commands print what is expected")
    return failures == 0
