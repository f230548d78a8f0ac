"""The company's services. Each publishes numbers until it is killed, prints its confirms, and exits if one fails."""

import base64
import itertools
import json
import os
import sys
import threading
import time
import urllib.request
from typing import Any

TOKEN_URL = "https://id.example.org/token"
PAUSE_S = 0.05


def fetch_token(client_id: str) -> tuple[str, int]:
    """Returns a service's token, and its lifetime in seconds."""
    login = {"authorization": "Basic " + base64.b64encode(f"{client_id}:secret".encode()).decode()}
    request = urllib.request.Request(TOKEN_URL, b"grant_type=client_credentials&scope=orders", login)
    with urllib.request.urlopen(request, timeout=30) as response:
        answer = json.load(response)
    return answer["access_token"], answer["expires_in"]


class Token:
    """Is renewed after half of its lifetime."""

    def __init__(self, client_id: str) -> None:
        self.client_id = client_id
        self.renew()

    def renew(self) -> None:
        self.current, lifetime_s = fetch_token(self.client_id)
        timer = threading.Timer(lifetime_s / 2, self.renew)
        timer.daemon = True
        timer.start()


def with_pika() -> None:
    import pika

    token, number = Token("pika"), 0
    while True:
        try:
            secret = token.current
            connection = pika.BlockingConnection(pika.URLParameters(f"amqps://any:{secret}@mq.example.org"))
            print("connected")
            channel = connection.channel()
            channel.confirm_delivery()
            while True:
                if secret != token.current:
                    connection.update_secret(secret := token.current, "renewal")
                channel.basic_publish("", "orders.pika", str(number), mandatory=True)
                print("confirmed", number)
                number += 1
                connection.sleep(PAUSE_S)
        except (pika.exceptions.AMQPConnectionError, OSError) as lost:
            print("interrupted:", repr(lost))
            time.sleep(PAUSE_S)


def with_librdkafka() -> None:
    from confluent_kafka import Producer

    def report(error: object, record: Any) -> None:
        print(f"failed: {error}" if error else f"confirmed {record.value().decode()}")

    producer = Producer(
        {
            "bootstrap.servers": "mq.example.org:9101,mq.example.org:9102,mq.example.org:9103",
            "security.protocol": "SASL_SSL",
            "sasl.mechanism": "OAUTHBEARER",
            "sasl.oauthbearer.method": "oidc",
            "sasl.oauthbearer.token.endpoint.url": TOKEN_URL,
            "sasl.oauthbearer.client.id": "librdkafka",
            "sasl.oauthbearer.client.secret": "secret",
            "sasl.oauthbearer.scope": "orders",
            # Its wheel looks for the system's CAs at fixed paths.
            "ssl.ca.location": os.environ["SSL_CERT_FILE"],
            "https.ca.location": os.environ["SSL_CERT_FILE"],
        }
    )
    for number in itertools.count():
        producer.produce("orders.librdkafka", str(number), on_delivery=report)
        producer.flush()
        time.sleep(PAUSE_S)


def with_skein() -> None:
    import skein

    token = Token("python")
    with skein.connect("https://mq.example.org:7102", token=lambda: token.current) as client:
        producer = client.producer("orders.python")
        for number in itertools.count():
            producer.send(str(number)).result()
            print("confirmed", number)
            time.sleep(PAUSE_S)


if __name__ == "__main__":
    {"pika": with_pika, "librdkafka": with_librdkafka, "python": with_skein}[sys.argv[1]]()
