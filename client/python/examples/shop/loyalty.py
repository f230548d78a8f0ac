"""Gives a point for each euro."""

import json
from collections import Counter

import skein

points: Counter[str] = Counter()
credited: set[str] = set()


def credit(body: bytes) -> str:
    order = json.loads(body)
    customer = order["customer"]
    if order["id"] not in credited:  # an order can be delivered twice
        credited.add(order["id"])
        points[customer] += order["euros"]
    return f"{customer} has {points[customer]} points"


if __name__ == "__main__":
    with skein.connect() as client, client.consumer("orders", group="loyalty") as orders:
        for delivery in orders:
            print("[loyalty]", credit(delivery.message.body))
            delivery.ack()
