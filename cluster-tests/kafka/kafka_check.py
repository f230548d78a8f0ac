"""Runs `skein check kafka` on a Kafka broker that has one of each thing that would differ."""

import json
import subprocess
from pathlib import Path
from typing import Any

from confluent_kafka.admin import AdminClient
from confluent_kafka.cimpl import NewTopic

from apache import SERVERS, Java, SingleKafka
from harness import Certificates, wait_until

OPEN, SECURE = SERVERS.split(",")[0], "localhost:9095"
PLAIN_MODULE = "org.apache.kafka.common.security.plain.PlainLoginModule"
SCRAM_MODULE = "org.apache.kafka.common.security.scram.ScramLoginModule"
SETTINGS = {
    "listeners": f"PLAINTEXT://{OPEN},SASL_SSL://{SECURE},CONTROLLER://127.0.0.1:9191",
    "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,SASL_SSL:SASL_SSL,CONTROLLER:PLAINTEXT",
    "ssl.keystore.type": "PEM",
    "sasl.enabled.mechanisms": "PLAIN,SCRAM-SHA-512",
    "listener.name.sasl_ssl.plain.sasl.jaas.config": f'{PLAIN_MODULE} required user_ann="geese";',
    "listener.name.sasl_ssl.scram-sha-512.sasl.jaas.config": f"{SCRAM_MODULE} required;",
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "super.users": "User:ANONYMOUS;User:ann",
    "log.retention.hours": "720",
    "message.max.bytes": "5242880",
    "num.partitions": "6",
}
EXPECTED = {
    ("blocker", 'topic "videos"', "max.message.bytes=52428800"),
    ("blocker", 'the ACLs of "Group:clerks"', "type User"),
    ("warning", "the brokers' defaults", "'log.retention.hours=720,message.max.bytes=5242880"),
    ("warning", "num.partitions=6", "default_partitions"),
    ("warning", "ACLs", "there are 1"),
    ("warning", "users", '"ann"'),
    ("warning", 'quota request_percentage=50 of client-id "loader"', "no such quota"),
    ("warning", 'quota consumer_byte_rate=1024 of client-id "loader"', "set it on Skein"),
    ("warning", "super.users", "role admin"),
}


def run(node: Path, command_line: Path, java: Java, directory: Path) -> bool:
    files, store = Certificates(node, directory / "certificates").directory, directory / "keystore.pem"
    store.write_text("".join((files / "node-1" / name).read_text() for name in ("node.key", "node.crt")))
    with SingleKafka(java, directory, SETTINGS | {"ssl.keystore.location": str(store)}):
        admin = AdminClient({"bootstrap.servers": OPEN})
        for name, config in (("orders", {"retention.ms": "-1"}), ("videos", {"max.message.bytes": "52428800"})):
            admin.create_topics([NewTopic(name, 1, config=config)])[name].result()
        for arguments in (
            ["SCRAM-SHA-512=[password=geese]", "--user", "ann"],
            ["consumer_byte_rate=1024,request_percentage=50", "--client", "loader"],
        ):
            java.tool("ConfigCommand", "--alter", "--add-config", *arguments)
        java.tool(
            "AclCommand", "--add", "--allow-principal", "Group:clerks", "--operation", "Read", "--topic", "orders"
        )

        def check(*arguments: str, password: str = "") -> subprocess.CompletedProcess[str]:
            (directory / "password").write_text(password)
            login = ["--user", "ann", "--password-file", str(directory / "password")] if password else []
            command = [str(command_line), "--json", "check", "kafka", *arguments, *login]
            return subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)

        # The broker applies the last change a moment after the controller has confirmed it.
        wait_until("the ACL", lambda: "clerks" in check(OPEN).stdout)
        open_run, tls = check(OPEN), (SECURE, "--ca", str(files / "ca.crt"))
        scram, unknown = (*tls, "--mechanism", "scram-sha-512"), (*tls, "--mechanism", "scram-sha-256")
        print(open_run.stdout)
        lines: list[Any] = [json.loads(line) for line in open_run.stdout.splitlines()[:-1]]
        checks = {
            f"it finds {subject}": any(
                (line["level"], line["subject"]) == (level, subject) and words in line["explanation"] for line in lines
            )
            for level, subject, words in EXPECTED
        }
        checks["it finds nothing else, and fails"] = (len(lines), open_run.returncode) == (len(EXPECTED), 1)
        checks["SCRAM gives the same"] = check(*scram, password="geese").stdout == open_run.stdout
        checks["a wrong password is named"] = "cannot log in" in check(*scram, password="swans").stderr
        checks["PLAIN gives the same"] = check(*tls, password="geese").stdout == open_run.stdout
        checks["a wrong mechanism is named"] = "SCRAM-SHA-512" in check(*unknown, password="geese").stderr
        checks["a missing login is named"] = "--user" in check(*tls).stderr
        checks["missing TLS is named"] = "--tls" in check(SECURE).stderr
    print(f"failed: {[name for name, passed in checks.items() if not passed]}")
    return all(checks.values())
