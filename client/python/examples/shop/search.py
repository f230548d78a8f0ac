"""Keeps the search index up to date."""

import skein

with skein.connect() as client, client.consumer("search") as changes:
    for change in changes:
        print(f"[search] indexed {change.message.key.decode()}: {change.message.text}")
        change.ack()
