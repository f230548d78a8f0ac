"""The driver for the scenarios that all client libraries share. See cluster-tests/libraries/README.md."""

import os
import sys
import time

import skein


def publish(client, queue):
    client.ensure_queue(queue)
    with client.producer(queue) as producer:
        for line in sys.stdin:
            key, colon, _ = line.partition(":")
            producer.send(skein.Message(line.removesuffix("\n"), key=key if colon else ""))


def process(client, queue, group, output, concurrency, stop_ms):
    def handle(message, transaction):
        body = message.text
        # One write, so that the lines of several threads do not mix.
        os.write(sys.stdout.fileno(), f"{body} {transaction.attempt}\n".encode())
        while body.startswith("wait") and not os.path.exists(os.environ["GATE"]):
            time.sleep(0.02)
        if body.startswith("fail"):
            raise LookupError("no such customer")
        if body.startswith("reject"):
            raise skein.Reject("not an order")
        if body.startswith("later") and transaction.attempt != 2:
            raise skein.RetryAfter(0.1)
        transaction.publish(output, body)

    client.process(queue, group, handle, concurrency=int(concurrency), stop_timeout=int(stop_ms) / 1_000)


def serve(client, queue):
    def answer(request):
        if request.text == "refuse":
            raise skein.ErrorReply("unknown-product", "we do not sell that")
        return request.text.upper()

    client.serve(queue, answer)


def request(client, queue, body):
    with client.requester() as requester:
        try:
            print(requester.request(queue, body).text)
        except skein.ErrorReply as error:
            print("error", error.kind)


if __name__ == "__main__":
    command = {"publish": publish, "process": process, "serve": serve, "request": request}[sys.argv[1]]
    try:
        with skein.connect() as client:
            command(client, *sys.argv[2:])
    except skein.SkeinError as error:
        sys.exit(str(error))
