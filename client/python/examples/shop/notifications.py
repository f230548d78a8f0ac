"""Tells each customer that their order is on its way."""

import json

import skein

with skein.connect() as client, client.consumer("orders", group="notifications") as orders:
    for delivery in orders:
        order = json.loads(delivery.message.body)
        print(f"[notifications] Dear {order['customer']}, {order['id']} is on its way.")
        delivery.ack()
