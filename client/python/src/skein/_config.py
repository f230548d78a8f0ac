"""How a client reaches its cluster: addresses, TLS, credentials and namespace."""

import base64
import os
import re
import ssl
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from urllib.parse import quote

import grpc

# The path of a PEM file, or its contents as bytes.
Pem = str | os.PathLike[str] | bytes

_DEFAULT_SERVER = "127.0.0.1:7101"
_ADDRESS = re.compile(r"(?:(https?)://)?((?:[\w.-]+|\[[0-9A-Fa-f:.]+\]):(\d{1,5}))/?")

# The largest gRPC message of a node: a batch with one large message, and an ordinary one.
_GRPC_MESSAGE_BYTES_MAX = 26 << 20

_CHANNEL_OPTIONS: list[tuple[str, int | str]] = [
    ("grpc.max_receive_message_length", _GRPC_MESSAGE_BYTES_MAX),
    # A machine that is gone without a word is noticed within the interval and the timeout together.
    ("grpc.keepalive_time_ms", 5_000),
    ("grpc.keepalive_timeout_ms", 5_000),
    ("grpc.http2.ping_timeout_ms", 5_000),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1_000),
    ("grpc.dns_min_time_between_resolutions_ms", 1_000),
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_retries", 0),
    ("grpc.enable_http_proxy", 0),
    ("grpc.service_config_disable_resolution", 1),
]


@dataclass(frozen=True)
class Options:
    """The arguments of `connect`."""

    servers: str | Sequence[str] | None = None
    only_given_servers: bool | None = None
    tls: bool | None = None
    ca: Pem | None = None
    cert: Pem | None = None
    key: Pem | None = field(default=None, repr=False)
    tls_server_name: str | None = None
    user: str | None = None
    password: str | None = field(default=None, repr=False)
    token: str | Callable[[], str] | None = field(default=None, repr=False)
    namespace: str | None = None

    def with_environment(self) -> "Options":
        """Fills in what is not given. Credentials from the environment go only to the servers that it names."""
        if self.servers is not None:
            return self
        options = replace(
            self,
            servers=_variable("SERVERS") or _DEFAULT_SERVER,
            only_given_servers=_switch(self.only_given_servers, "ONLY_GIVEN_SERVERS"),
            tls=_switch(self.tls, "TLS"),
            ca=self.ca or _variable("CA"),
            cert=self.cert or _variable("CERT"),
            key=self.key or _variable("KEY"),
            tls_server_name=self.tls_server_name or _variable("TLS_SERVER_NAME"),
            namespace=self.namespace or _variable("NAMESPACE"),
        )
        if (self.user, self.password, self.token) != (None, None, None):
            return options
        return replace(options, user=_variable("USER"), password=_variable("PASSWORD"), token=_variable("TOKEN"))


class Config:
    """Options that have been checked."""

    def __init__(self, options: Options, timeout: float) -> None:
        if timeout <= 0:
            raise ValueError("timeout must be more than 0")
        self.timeout = timeout
        self.only_given_servers = bool(options.only_given_servers)
        self.namespace = "default" if options.namespace is None else options.namespace
        if not 1 <= len(self.namespace.encode()) <= 255 or re.search(r"[\x00-\x1f\x7f-\x9f]", self.namespace):
            raise ValueError(f"{self.namespace!r} is not a namespace; use 1 to 255 bytes without control characters")
        self.servers, schemes = _addresses(options.servers or ())
        self._options = options
        self._tls = _tls(options, schemes)
        self.authorization()

    def open_channel(self, address: str) -> grpc.aio.Channel:
        # Without a scheme, a host named `unix` would be taken for one.
        target = f"dns:///{address}"
        # A header takes only ASCII.
        agent = f"skein-python ({quote(process_name(), safe=':')})"
        options = [*_CHANNEL_OPTIONS, ("grpc.primary_user_agent", agent)]
        if self._tls is None:
            return grpc.aio.insecure_channel(target, options)
        name = self._options.tls_server_name
        override = [("grpc.ssl_target_name_override", name)] if name else []
        return grpc.aio.secure_channel(target, self._tls, [*options, *override])

    def metadata(self, cluster_id: str, authorization: str) -> tuple[tuple[str, str], ...]:
        namespace = "" if self.namespace == "default" else quote(self.namespace, safe="")
        entries = ("skein-cluster-id", cluster_id), ("authorization", authorization), ("skein-namespace", namespace)
        return tuple(entry for entry in entries if entry[1])

    def authorization(self) -> str:
        """The value of the metadata `authorization` at this moment; empty for an anonymous client."""
        user, password, token = self._options.user, self._options.password, self._options.token
        if token is not None:
            # Tokens that are read from files end with a newline.
            text = (token() if callable(token) else token).strip()
            if not (text and text.isascii() and text.isprintable()):
                raise ValueError("the token is empty, or has characters that no token has")
            return f"Bearer {text}"
        if user is None and password is None:
            return ""
        if user is None or password is None:
            raise ValueError("a login needs both a user and a password (SKEIN_USER, SKEIN_PASSWORD)")
        if ":" in user:
            raise ValueError("the name of a user cannot contain a colon")
        return "Basic " + base64.b64encode(f"{user}:{password}".encode()).decode()


def process_name() -> str:
    """The program and its process id, by which operators find a connection or a consumer."""
    path = Path(sys.argv[0] if sys.argv else "")
    program = "".join(filter(str.isprintable, path.parent.name if path.name == "__main__.py" else path.name))
    return f"{program[:50] or 'python'}:{os.getpid()}"


def _variable(name: str) -> str | None:
    return os.environ.get(f"SKEIN_{name}") or None


def _switch(given: bool | None, name: str) -> bool:
    if given is not None:
        return given
    value = (_variable(name) or "0").lower()
    if value not in ("1", "true", "yes", "on", "0", "false", "no", "off"):
        raise ValueError(f"SKEIN_{name} must be 1 or 0, not {value!r}")
    return value in ("1", "true", "yes", "on")


def _addresses(servers: str | Sequence[str]) -> tuple[list[str], set[str]]:
    """Returns the distinct addresses as host:port, and the schemes that they were written with."""
    addresses, schemes = [], set()
    given = servers.split(",") if isinstance(servers, str) else list(servers)
    if not all(isinstance(server, str) for server in given):
        raise TypeError('servers must be a str such as "host:port,host:port", or a list of str')
    for server in filter(None, map(str.strip, given)):
        match = _ADDRESS.fullmatch(server)
        if not match or not 0 < int(match[3]) < 2**16:
            # The text before an @ may be a password.
            shown = re.sub(r".*@", "...@", server)
            raise ValueError(f"{shown!r} is not the address of a node; write host:port")
        addresses.append(match[2])
        schemes.add(match[1])
    if not addresses:
        raise ValueError("no server is given; name at least one as host:port")
    return list(dict.fromkeys(addresses)), schemes


def _tls(options: Options, schemes: set[str]) -> grpc.ChannelCredentials | None:
    if not any((options.tls, options.ca, options.cert, options.key, options.tls_server_name, "https" in schemes)):
        return None
    if "http" in schemes:
        raise ValueError("an http:// address asks for plain text, and other settings for TLS; write host:port")
    if options.key and not options.cert:
        raise ValueError("there is a key, but no client certificate (SKEIN_CERT)")
    return grpc.ssl_channel_credentials(
        _pem(options.ca or ssl.get_default_verify_paths().cafile, "CERTIFICATE", "ca"),
        _pem(options.key or options.cert, "PRIVATE KEY", "key"),
        _pem(options.cert, "CERTIFICATE", "cert"),
    )


def _pem(source: Pem | None, label: str, what: str) -> bytes | None:
    if not source:
        return None
    if isinstance(source, str) and "-----BEGIN" in source:
        source = source.encode()
    pem = source if isinstance(source, bytes) else Path(source).read_bytes()
    if f"{label}-----".encode() not in pem:
        raise ValueError(f"{what} has no {label.lower()} in the PEM format")
    return pem
