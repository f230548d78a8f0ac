"""Clients of Java and librdkafka whose OAuth tokens expire again and again. Nothing fails, and nothing is repeated."""

import base64
import json
import os
import subprocess
import time
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from apache import Java
from harness import Skein, wait_until
from running_clients import GROUP_PROTOCOLS, PRODUCER, History, JavaClients, Library, LibrdkafkaClients

USER = "orders"
ISSUER = "https://issuer.example"
LIFETIME_S = 5

# Nodes accept a token for 10 s after it has expired.
LAPSES_AFTER_S = LIFETIME_S + 10

JAVA_SECURITY = "org.apache.kafka.common.security.oauthbearer"


def encode(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


class Issuer:
    """Signs tokens, and keeps a fresh one in a file."""

    def __init__(self, directory: Path) -> None:
        self.key = Ed25519PrivateKey.generate()
        self.keys, self.token_file = directory / "keys.json", directory / "token"
        key = {"kty": "OKP", "crv": "Ed25519", "x": encode(self.key.public_key().public_bytes_raw())}
        self.keys.write_text(json.dumps({"keys": [key]}))
        self.write_token()

    def section(self) -> str:
        return f'shards = 2\n[auth.jwt]\nissuer = "{ISSUER}"\naudience = "skein"\nkeys = "{self.keys}"'

    def sign(self, _config: str = "") -> tuple[str, float]:
        now = int(time.time())
        claims = {"iss": ISSUER, "aud": "skein", "sub": USER, "iat": now, "exp": now + LIFETIME_S}
        message = ".".join(encode(json.dumps(part).encode()) for part in ({"alg": "EdDSA"}, claims))
        return f"{message}.{encode(self.key.sign(message.encode()))}", float(now + LIFETIME_S)

    def write_token(self) -> None:
        staged = self.token_file.with_suffix(".new")
        staged.write_text(self.sign()[0])
        staged.replace(self.token_file)


def start_clients(history: History, issuer: Issuer, java: Java, scratch: Path) -> dict[str, Library]:
    sasl: dict[str, Any] = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "OAUTHBEARER"}
    url = issuer.token_file.as_uri()
    os.environ["JAVA_TOOL_OPTIONS"] = f"-Dorg.apache.kafka.sasl.oauthbearer.allowed.urls={url}"
    of_java = {
        "sasl.jaas.config": f"{JAVA_SECURITY}.OAuthBearerLoginModule required;",
        "sasl.login.callback.handler.class": f"{JAVA_SECURITY}.OAuthBearerLoginCallbackHandler",
        "sasl.oauthbearer.token.endpoint.url": url,
        "sasl.login.refresh.min.period.seconds": 0,
        "sasl.login.refresh.buffer.seconds": 0,
        # A connection that is closed would make this producer repeat records.
        "enable.idempotence": "false",
        "max.in.flight.requests.per.connection": 1,
    }
    return {
        "java": JavaClients(history, java, scratch / "java.log", sasl | of_java),
        "librdkafka": LibrdkafkaClients(history, scratch / "librdkafka.log", sasl | {"oauth_cb": issuer.sign}),
    }


def run(node: Path, command_line: Path, java: Java, scratch: Path) -> bool:
    issuer, history = Issuer(scratch), History()
    with Skein(node, scratch / "skein", sections=issuer.section()):
        everything = "--configure * --publish * --consume *"
        for line in (f"user create {USER} --no-password", f"permission set {USER} {everything}"):
            subprocess.run([command_line, "--servers", "127.0.0.1:7101", *line.split()], check=True)
        issuer.write_token()
        libraries, count = start_clients(history, issuer, java, scratch), 0

        def send() -> None:
            nonlocal count
            issuer.write_token()
            for topic, library in libraries.items():
                library.send(topic, count)
            count += 1

        def have_all(count: int, roles: tuple[str, ...] = (PRODUCER, *GROUP_PROTOCOLS)) -> bool:
            issuer.write_token()
            seen = (len(history.of(topic, role)) for topic in libraries for role in roles)
            return bool(history.failures) or min(seen) >= count

        send()
        wait_until("the topics", lambda: have_all(1, (PRODUCER,)))
        for topic, library in libraries.items():
            for protocol in GROUP_PROTOCOLS:
                library.consume(topic, protocol)
        wait_until("the first records", lambda: have_all(1))
        # Every connection outlives the token that it was opened with.
        until = time.monotonic() + LAPSES_AFTER_S + 2
        while time.monotonic() < until:
            send()
            time.sleep(0.02)
        wait_until("all records", lambda: have_all(count))
        for library in libraries.values():
            library.close()
    # Java renews a login only with its next request, so its unused connections are closed.
    closed = (scratch / "librdkafka.log").read_text().count("Disconnected")
    wrong = [key for key, records in history.records.items() if [number for _, number in records] != [*range(count)]]
    print(f"{count} records each; failures: {history.failures[:5]}; wrong: {wrong}; librdkafka lost {closed}")
    return not history.failures and not wrong and closed == 0
