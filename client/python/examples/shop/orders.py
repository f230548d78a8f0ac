"""Takes an order: python orders.py ID CUSTOMER EUROS"""

import json
import sys

import skein


def place(client: skein.Client, order_id: str, customer: str, euros: int) -> None:
    order = {"id": order_id, "customer": customer, "euros": euros}
    client.send("orders", skein.Message(json.dumps(order), key=customer, message_id=order_id))


if __name__ == "__main__":
    order_id, customer, euros = sys.argv[1:]
    with skein.connect() as client:
        place(client, order_id, customer, int(euros))
        print(f"Thank you, {customer}! Order {order_id} is accepted.")
