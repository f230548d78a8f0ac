"""The installed package, and the programs of the README as they are written."""

import importlib.metadata
import os
import re
import signal
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from nodes import until

import skein

PROJECT = Path(__file__).parent.parent
PROGRAMS = re.findall(r"```python\n(.*?)```", (PROJECT / "README.md").read_text(), re.DOTALL)


def test_the_package_is_typed_and_has_the_version_of_the_nodes():
    installed = Path(skein.__file__).parent
    assert not installed.is_relative_to(PROJECT)
    assert all((installed / file).exists() for file in ("py.typed", "LICENSE", "broker/v1/queues_pb2.pyi"))
    workspace = tomllib.loads((PROJECT.parent.parent / "Cargo.toml").read_text())["workspace"]
    assert importlib.metadata.version("skein-client") == skein.__version__ == workspace["package"]["version"]


def test_the_examples_producer_goes_on_after_a_refusal_and_with_partitions(cluster, client, name, monkeypatch):
    """The examples' stubs have the same names as this package's, so they run beside it."""
    monkeypatch.syspath_prepend(PROJECT.parent.parent / "examples" / "python")
    import publisher

    for queue, partitions in (f"{name}.plain", 0), (f"{name}.parts", 2):
        client.create_queue(queue, skein.QueueSettings(partitions=partitions))
        producer = publisher.Producer(publisher.Client(cluster.servers), queue)
        for priority in 0, 0, 10, 0, 0:
            batch = producer.batch([publisher.message.Message(priority=priority)])
            if priority > 9:
                with pytest.raises(publisher.CallFailed):
                    producer.send(batch)
            else:
                assert [producer.send(batch).duplicate for _ in range(2)] == [False, True]
        until(lambda queue=queue: client.get_queue(queue).counts.messages == 4)


def test_the_programs_of_the_readme(cluster, client):
    def start(program):
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        # A shell may have started the tests with SIGINT ignored.
        program = f"import signal; signal.signal(signal.SIGINT, signal.default_int_handler)\n{program}"
        return subprocess.Popen(
            [sys.executable, "-c", program], env=os.environ | cluster.environment, text=True, **pipes
        )

    publisher, blocking, with_asyncio, _, requests, administration, _ = PROGRAMS
    client.create_queue("orders")
    for group in "packing", "billing":
        client.create_group("orders", group)
    unclosed = "import skein; skein.connect().producer('orders').send_many(['unclosed'] * 50)"
    workers = {"packing": start(blocking), "billing": start(with_asyncio)}
    try:
        ending = {start(publisher): "", start(requests): "19 % of two geese\n", start(administration): "\n"}
        for process, output in ending.items():
            assert (*process.communicate(), process.returncode) == (output, "", 0)
        assert start(unclosed).communicate() == ("", "")
        expected = [f"order {number}\n" for number in range(100)] + ["unclosed\n"] * 50
        for group, worker in workers.items():
            assert [worker.stdout.readline() for _ in expected] == expected
            until(lambda group=group: client.get_group("orders", group).unacked_messages == 0)
            worker.send_signal(signal.SIGINT)
            assert worker.communicate()[1].endswith("KeyboardInterrupt\n")
    finally:
        for worker in workers.values():
            worker.kill()


def test_the_worker_of_the_readme_passes_its_tests(tmp_path):
    (tmp_path / "billing.py").write_text(PROGRAMS[3])
    (tmp_path / "test_billing.py").write_text(PROGRAMS[-1])
    # The fixture must hide the developer's own variables.
    variables = os.environ | {"SKEIN_NAMESPACE": "production", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    ran = subprocess.run([sys.executable, "-m", "pytest"], cwd=tmp_path, env=variables, capture_output=True, text=True)
    assert "2 passed in" in ran.stdout, ran.stdout + ran.stderr
