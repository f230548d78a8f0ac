"""Installs the package from its sdist, so that all tests run what users get, and starts the clusters."""

import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest
from nodes import Cluster

PROJECT = Path(__file__).parent.parent


def pytest_configure(config):
    directory = tempfile.TemporaryDirectory()
    config.add_cleanup(directory.cleanup)
    site = Path(directory.name) / "site"
    build = [sys.executable, "-m", "hatchling", "build", "-t", "sdist", "-d", directory.name]
    subprocess.run(build, cwd=PROJECT, check=True)
    options = "--quiet --no-deps --no-index --no-build-isolation --no-cache-dir --no-compile --root-user-action=ignore"
    install = [sys.executable, "-m", "pip", "--disable-pip-version-check", "install", *options.split()]
    subprocess.run([*install, "--target", site, *Path(directory.name).glob("*.tar.gz")], check=True)
    sys.path.insert(0, str(site))
    os.environ["PYTHONPATH"] = str(site)
    for name in [name for name in os.environ if name.startswith("SKEIN_") and not name.endswith("_BIN")]:
        del os.environ[name]


@pytest.fixture(scope="session")
def faulty_cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("faulty"), node_count=3) as cluster:
        yield cluster


@pytest.fixture(scope="session")
def steady_cluster(tmp_path_factory):
    """No leader changes here: neither some seconds after another test's fault, nor because the machine is busy."""
    cluster = Cluster(tmp_path_factory.mktemp("steady"), node_count=3)
    cluster.configure("[raft]\nelection_min_ms = 6000\nelection_max_ms = 9000\n")
    with cluster:
        yield cluster


@pytest.fixture
def cluster(request):
    has_faults = request.node.get_closest_marker("faults")
    chosen = request.getfixturevalue("faulty_cluster" if has_faults else "steady_cluster")
    yield chosen
    chosen.heal()


@pytest.fixture(scope="session")
def secure(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("secure"), node_count=1, is_secure=True) as cluster:
        yield cluster


@pytest.fixture
def client(cluster):
    import skein

    with skein.connect(cluster.servers) as client:
        yield client


@pytest.fixture
def name(request):
    """A name for queues that no other test has."""
    return re.sub(r"\W", "-", request.node.name)
