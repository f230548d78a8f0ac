"""Runs the integration tests of rabbit-hole, the Go client under Terraform's provider and the topology operator."""

import json
import re
import subprocess
from pathlib import Path

import suites
from harness import Skein, http
from management import ALL
from management_api import Api

MODULE = "github.com/michaelklishin/rabbit-hole/v3@v3.5.0"
SUITE = suites.Suite("rabbit-hole", (), ())

# Skein has none of these. The last needs max-channels, and its failure can leave guest with one connection.
SKIPPED = "federation|shovel|parameters|operator-policies|topic-permissions|user-limits sets"


def build(tools: Path) -> None:
    """Fetches and compiles the tests, with the port of node 1 in place of RabbitMQ's."""
    source = tools / "sources" / SUITE.name
    source.mkdir(parents=True, exist_ok=True)
    module = json.loads(subprocess.check_output(["go", "mod", "download", "-json", MODULE], cwd=tools))
    for file in Path(module["Dir"]).glob("*go*"):
        (source / file.name).write_text(file.read_text().replace(":15672", ":7201"))
    subprocess.run(["go", "test", "-vet=off", "-c", "-o", tools / SUITE.name], cwd=source, check=True)


def run(skein: Skein, tools: Path) -> bool:
    http(1, "/api/v1/users", json.dumps({"name": "guest", "password": "guest", "role": "ROLE_ADMIN"}))
    api = Api([7201], is_skein=True)
    api("PUT users/policymaker", 201, {"password": "policymaker", "tags": "policymaker"})
    api("PUT vhosts/rabbit%2Fhole", 201)
    for path in ("%2F/guest", "%2F/policymaker", "rabbit%2Fhole/guest"):
        api(f"PUT permissions/{path}", 201, ALL)
    report = skein.directory / "report.xml"
    options = [f"-ginkgo.junit-report={report}", f"-ginkgo.skip={SKIPPED}", "-ginkgo.seed=1", "-ginkgo.no-color"]
    with skein.log(SUITE.name).open("wb") as log:
        subprocess.run([tools / SUITE.name, *options], stdout=log, stderr=log, check=False)
    tests = {name: outcome for name, outcome in suites.outcomes(report).items() if "[It]" in name}
    found = {
        re.sub(r".*\[It\] (RabbitMQ HTTP API client )?", "", name).replace(" ", "_"): tests[name] for name in tests
    }
    return suites.judge(SUITE, skein.name, found, tools)
