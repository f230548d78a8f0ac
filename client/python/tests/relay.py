"""A loopback relay in front of a node, which can go silent or hold up the connections that it has."""

import asyncio
from contextlib import suppress


class Relay:
    def __init__(self, target):
        self._target = target.split(":")
        # One for each connection so far; bytes pass while it is set.
        self.gates = []
        self._is_silent = False
        self._tasks = []

    async def __aenter__(self):
        self._server = await asyncio.start_server(self._accept, "127.0.0.1", 0)
        self.address = f"127.0.0.1:{self._server.sockets[0].getsockname()[1]}"
        return self

    async def __aexit__(self, *_):
        self._server.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def congest(self):
        """As behind a large message on a thin link, only new connections get through."""
        for gate in self.gates:
            gate.clear()

    def silence(self):
        self._is_silent = True
        self.congest()

    def heal(self):
        self._is_silent = False
        for gate in self.gates:
            gate.set()

    def _accept(self, reader, writer):
        self.gates.append(gate := asyncio.Event())
        if not self._is_silent:
            gate.set()
        self._tasks.append(asyncio.create_task(self._serve(reader, writer, gate)))

    async def _serve(self, from_client, to_client, gate):
        from_node, to_node = await asyncio.open_connection(*self._target)
        await asyncio.gather(self._copy(from_client, to_node, gate), self._copy(from_node, to_client, gate))

    async def _copy(self, reader, writer, gate):
        try:
            with suppress(OSError):
                while data := await reader.read(1 << 16):
                    await gate.wait()
                    writer.write(data)
                    await writer.drain()
            await gate.wait()
        finally:
            writer.close()
