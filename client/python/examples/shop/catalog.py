"""Announces a change of a product: python catalog.py PRODUCT FIELD VALUE"""

import sys

import skein

product, field, value = sys.argv[1:]
with skein.connect() as client:
    client.send("catalog", skein.Message(value, key=f"{product}.{field}"))
