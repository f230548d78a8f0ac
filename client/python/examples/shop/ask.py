"""Asks for a price: python ask.py PRODUCT"""

import sys

import skein

with skein.connect() as client, client.requester() as requester:
    try:
        print(requester.request("quotes", sys.argv[1], timeout=30).text)
    except skein.ErrorReply as error:
        print(f"Sorry, {error.text}.")
