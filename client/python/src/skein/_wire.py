"""Finds the RPC of a request, and reads gRPC's statuses."""

import re

import grpc
from google.protobuf.message import Message as Proto

from ._errors import Cause

# gRPC reports a failure of TLS as UNAVAILABLE, and only its text tells the cause.
_TLS_FAILURES = {
    "certificate has expired|certificate is not yet valid": "its certificate has expired or is not valid yet",
    "CERTIFICATE_VERIFY_FAILED": "its certificate is not signed by a CA that this client trusts",
    "Hostname Verification|not in peer certificate": "its certificate is not valid for this host name",
    "WRONG_VERSION_NUMBER": "it does not speak TLS",
    "ALERT_(UNKNOWN_CA|BAD_CERT|CERTIFICATE|DECRYPT)": "it refuses the client certificate",
}


def method_of(request: Proto) -> tuple[str, str]:
    """Returns the path of the RPC that takes this request, and its response as the schema writes it."""
    for service in request.DESCRIPTOR.file.services_by_name.values():
        for method in service.methods:
            if method.input_type.full_name == request.DESCRIPTOR.full_name:
                prefix = "stream " if method.server_streaming or method.client_streaming else ""
                return f"/{service.full_name}/{method.name}", prefix + method.output_type.name
    raise TypeError(f"{request.DESCRIPTOR.name} is not the request of an RPC")


def serialize(message: Proto) -> bytes:
    return message.SerializeToString()


def cause_of(error: grpc.aio.AioRpcError, address: str) -> Cause:
    return cause_of_status(error.code(), error.details(), error.trailing_metadata(), address)


def cause_of_status(
    code: grpc.StatusCode, details: str | None, trailers: grpc.aio.Metadata | None, address: str
) -> Cause:
    details = details or code.name
    if reason := trailers and trailers.get("skein-reason"):
        return Cause(code.name, str(reason), details)
    if code != grpc.StatusCode.UNAVAILABLE:
        return Cause(code.name, "", f"{address}: {details}")
    never_sent = details.startswith("failed to connect to all addresses")
    for pattern, sentence in _TLS_FAILURES.items():
        if re.search(pattern, details):
            return Cause(code.name, "TLS_FAILED", f"TLS with {address} failed: {sentence}", never_sent)
    return Cause(code.name, "", f"{address}: {details}", never_sent)
