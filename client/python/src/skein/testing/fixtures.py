"""Fixtures for pytest. Enable them with `pytest_plugins = ["skein.testing.fixtures"]`."""

import os
from collections.abc import Iterator

import pytest

from .._blocking import Client, connect
from ._node import Node


@pytest.fixture
def skein_node(monkeypatch: pytest.MonkeyPatch) -> Iterator[Node]:
    """An empty cluster for this test alone. `connect()` without arguments goes there, also in child processes."""
    with Node() as node:
        for name in list(os.environ):
            if name.startswith("SKEIN_") and not name.endswith("_BIN"):
                monkeypatch.delenv(name)
        monkeypatch.setenv("SKEIN_SERVERS", node.address)
        yield node


@pytest.fixture
def skein_client(skein_node: Node) -> Iterator[Client]:
    """A blocking client of `skein_node`."""
    with connect(skein_node.address) as client:
        yield client
