"""The trace context passes through workers, with OpenTelemetry and without."""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

from nodes import PATIENCE
from opentelemetry import trace

import skein


def span(span_id):
    context = trace.SpanContext(7, span_id, False, trace.TraceFlags(1), trace.TraceState([("shop", "1")]))
    return trace.use_span(trace.NonRecordingSpan(context))


def headers(span_id):
    return {"traceparent": f"00-{7:032x}-{span_id:016x}-01".encode(), "tracestate": b"shop=1"}


def test_handlers_run_in_the_context_of_their_messages(cluster, client, name):
    client.create_queue(name)
    client.create_queue(out := f"{name}.out")
    message = skein.Message()
    with span(1):
        client.producer(name).send(message).result()
    client.send(name, message, skein.Message(traceparent="malformed"))

    def handle(_, transaction):
        transaction.publish(out, str(trace.get_current_span().get_span_context().span_id))
        if transaction.offset == 0:
            with span(2):
                transaction.publish(out, "child", skein.Message("own", traceparent="mine"))

    with ThreadPoolExecutor() as threads, skein.connect(cluster.servers) as own, client.consumer(out) as consumer:
        threads.submit(own.process, name, "g", handle)
        assert [consumer.receive(PATIENCE).message for _ in range(5)] == [
            skein.Message("1", headers=headers(1)),
            skein.Message("child", headers=headers(2)),
            skein.Message("own", traceparent="mine"),
            skein.Message("0"),
            skein.Message("0", traceparent="malformed"),
        ]


def test_a_server_without_opentelemetry_copies_the_context(cluster, client, name):
    client.create_queue(name)
    program = "import sys; sys.modules['opentelemetry'] = None; import skein\n"
    program += f"skein.connect({cluster.servers}).serve({name!r}, lambda _: 'pong')"
    with subprocess.Popen([sys.executable, "-c", program]) as server, span(1):
        try:
            assert client.requester().request(name, "ping", PATIENCE).headers == headers(1)
        finally:
            server.kill()
