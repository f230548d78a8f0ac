"""Passes the W3C trace context on in headers, and through OpenTelemetry if its API is installed."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from .broker.v1 import message_pb2

try:
    from opentelemetry import context, trace
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator
except ImportError:
    _HAS_OPENTELEMETRY = False
else:
    _HAS_OPENTELEMETRY = True

_HEADERS = ("traceparent", "tracestate")


def inject(message: message_pb2.Message, handled: message_pb2.Message | None) -> None:
    """Gives a message without a context that of the current span, or else that of the handled message."""
    if _HAS_OPENTELEMETRY and trace.get_current_span().get_span_context().is_valid:
        carrier: dict[str, str] = {}
        TraceContextTextMapPropagator().inject(carrier)
        _copy({name: value.encode() for name, value in carrier.items()}, message)
    elif handled is not None:
        _copy(handled.headers, message)


@contextmanager
def context_of(headers: Mapping[str, bytes]) -> Iterator[None]:
    """Makes a message's context the current one."""
    if not _HAS_OPENTELEMETRY or "traceparent" not in headers:
        yield
        return
    carrier = {name: headers[name].decode(errors="replace") for name in _HEADERS if name in headers}
    token = context.attach(TraceContextTextMapPropagator().extract(carrier, context.get_current()))
    try:
        yield
    finally:
        context.detach(token)


def _copy(headers: Mapping[str, bytes], message: message_pb2.Message) -> None:
    # A tracestate belongs to its traceparent, and must not join another.
    if "traceparent" in headers and "traceparent" not in message.headers:
        for name in _HEADERS:
            if name in headers and name not in message.headers:
                message.headers[name] = headers[name]
