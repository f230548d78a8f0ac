"""A company's services and people use Skein while keys, tokens and the certificate are renewed, the OpenID provider
goes away, and nodes are killed. No publish may fail. The argument is the directory for tools."""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from harness import ISOLATED, Processes, isolate, wait_until
from infrastructure import BALANCER, HERE, NODES, Cluster, Script, blocks, prepare_machine, run, words
from publishers import fetch_token

SERVICES = ("spring", "pika", "librdkafka", "python")

# The services, the user of the console, and the user of the command line.
TOKEN_HOLDERS = (*SERVICES, "ann", "bob")
SHORT_LIFETIME_S, LONG_LIFETIME_S = 15, 3600


class Company:
    def __init__(self, processes: Processes) -> None:
        self.processes = processes
        self.provider, self.people = Script("provider.mjs"), Script("people.mjs")
        self.provider("rotate", SHORT_LIFETIME_S)
        self.provider("start")
        self.cluster = Cluster(processes)

    def log(self, name: str) -> str:
        return self.processes.log(name).read_text()

    def log_in(self, line: str, person: str) -> str:
        """Runs `skein login` and approves it in the browser. Returns all that it has printed."""
        self.processes.spawn(person, words(line))
        wait_until("the address for the browser", lambda: "\n" in self.log(person))
        self.people("approve", self.log(person).split()[-1], person, "--device" in line)
        self.processes.running.pop(person).wait(60)
        return self.log(person)

    def people_log_in(self) -> None:
        add, login, _ = blocks("sh")[0].splitlines()
        run(add)
        run("skein context use prod")
        assert "name the provider with --issuer" in run("skein login", status=1)
        assert "no rule in auth.issuers" in self.log_in(login, "dan")
        assert "CREDENTIALS_MISSING" in run("skein queue list", status=1)
        assert "logged in to prod as ops" in self.log_in(login, "bob")
        for name in (*SERVICES, "terminal"):
            run(f"skein queue {'declare' if name in ('spring', 'pika') else 'create'} orders.{name} --timeout 60s")
        self.people("logIn", "dan")
        self.people("sees", "no rule in auth.issuers")
        self.people("logIn", "ann")
        self.people("sees", "orders.spring")

    def start_services(self, tools: Path) -> None:
        java = "java -XX:TieredStopAtLevel=1 -Djavax.net.ssl.trustStore=company.p12"
        java += " -Djavax.net.ssl.trustStorePassword=changeit -cp"
        self.processes.spawn("spring", [*java.split(), f"{tools}/classes:{tools}/dependency/*", "company.Publisher"])
        for name in SERVICES[1:]:
            command: list[str | Path] = [sys.executable, "-u", HERE / "publishers.py", name]
            self.processes.spawn(name, command, {"PYTHONPATH": str(tools / "python")})
        # It succeeds only if every line was confirmed.
        lines = "n=0; while [ ! -e stop ]; do echo $((n += 1)); sleep 0.1; done | tee sent | "
        self.processes.spawn("terminal", ["sh", "-c", lines + shlex.join(words("skein publish orders.terminal"))])
        self.wait_for_confirms()

    def confirmed(self, service: str) -> list[str]:
        log = self.log(service)
        assert self.processes.running[service].poll() is None and not re.search("(?m)^failed", log), service
        return re.findall(r"confirmed (\d+)\n", log)

    def wait_for_confirms(self) -> None:
        before = {name: len(self.confirmed(name)) for name in SERVICES}
        wait_until("confirms", lambda: all(len(self.confirmed(name)) > before[name] + 10 for name in SERVICES))

    def rotate_key(self, lifetime_s: int) -> None:
        self.provider("rotate", lifetime_s)
        # Commands that start together share one refresh token, which the provider accepts only once.
        with ThreadPoolExecutor() as pool:

            def have_renewed() -> bool:
                list(pool.map(run, ["skein user whoami --timeout 60s"] * 3))
                return set(TOKEN_HOLDERS) <= set(self.provider("counts"))

            wait_until("new tokens", have_renewed, pause_s=1)
        token, _ = fetch_token("probe")
        assert all(self.cluster.answers(node, "/api/v1/whoami", token) for node in NODES)
        self.wait_for_confirms()

    def renew_everything(self) -> None:
        first, _ = fetch_token("probe")
        self.cluster.renew_certificate()
        self.rotate_key(SHORT_LIFETIME_S)
        wait_until("the new certificate", self.cluster.shows_newest_certificate)
        wait_until("the first tokens to expire", lambda: not self.cluster.answers(1, "/api/v1/whoami", first), 60, 1)
        self.rotate_key(LONG_LIFETIME_S)
        for name in ("spring", "pika"):
            assert re.findall("(?m)^(?:connected|interrupted).*", self.log(name)) == ["connected"], name

    def kill_nodes_without_the_provider(self) -> None:
        self.provider("stop")
        for node in NODES:
            self.processes.kill(f"node-{node}")
            self.wait_for_confirms()
            self.cluster.start(node)
            self.cluster.settle()
        self.wait_for_confirms()
        run("skein queue create after-the-outage --timeout 60s")
        self.people("sees", "after-the-outage")
        # A link with somebody else's code neither replaces nor ends the login.
        self.people("load", "code=other&state=other")
        self.people("sees", "after-the-outage")

    def check_addresses_and_subjects(self) -> None:
        connections = [json.loads(line) for line in run("skein connections --json --timeout 60s").splitlines()]
        assert {each["protocol"] for each in connections if each["user"] == "orders"} >= {"amqp", "grpc", "kafka"}
        assert not [each for each in connections if each["address"].startswith(f"{BALANCER}:")]
        audit = "".join(self.log(f"node-{node}") for node in NODES)
        assert set(re.findall(r"https://id\.example\.org#(\w+)", audit)) >= set(TOKEN_HOLDERS)

    def check_messages(self) -> None:
        Path("stop").touch()
        assert self.processes.running["terminal"].wait(60) == 0
        confirmed = {name: self.confirmed(name) for name in SERVICES} | {"terminal": Path("sent").read_text().split()}
        for name, numbers in confirmed.items():
            self.processes.kill(name)
            stored = run(f"skein consume orders.{name} --count {len(numbers)} --timeout 60s").split()
            stored += run(f"skein consume orders.{name} --timeout 60s").split()
            repeats = len(stored) - len(set(stored))
            print(f"{name}: {len(numbers)} confirmed, {repeats} stored twice")
            assert set(numbers) <= set(stored)
            assert repeats == 0 or name not in ("python", "terminal")

    def people_log_out(self) -> None:
        self.provider("start")
        self.people("press", "Log out")
        run("skein logout")
        wait_until("both revocations", lambda: self.provider("counts").get("revocations") == 2)
        self.people("load", "again")
        self.people("sees", "Log in with Shop ID")
        assert "CREDENTIALS_MISSING" in run("skein queue list", status=1)
        assert "logged in to prod as ops" in self.log_in("skein login --device", "cleo")


def install(tools: Path) -> None:
    maven = ["mvn", "-q", "-f", str(HERE / "spring/pom.xml"), f"-Dout={tools}"]
    subprocess.run([*maven, "compile", "dependency:copy-dependencies"], check=True)
    pip = "-m pip --disable-pip-version-check install -qq --upgrade --no-deps --no-index --no-build-isolation --target"
    subprocess.run([sys.executable, *pip.split(), tools / "python", HERE / "../../client/python"], check=True)


def main() -> None:
    tools = Path(sys.argv[1]) / "company"
    if ISOLATED not in os.environ:
        install(tools)
        isolate()
    scratch = Path(tempfile.mkdtemp(prefix="skein-company-"))
    print(f"logs are in {scratch}, which stays after a failure", flush=True)
    os.chdir(scratch)
    prepare_machine()
    try:
        with Processes(scratch) as processes:
            company = Company(processes)
            company.people_log_in()
            company.start_services(tools)
            company.renew_everything()
            company.kill_nodes_without_the_provider()
            company.check_addresses_and_subjects()
            company.check_messages()
            company.people_log_out()
    except Exception:
        for log in sorted(scratch.glob("*.log")):
            lines = [line[:300] for line in log.read_text().splitlines() if not line.startswith("confirmed")]
            print(f"--- {log.name}", *lines[-12:], sep="\n")
        raise
    # Chromium is still writing its profile.
    shutil.rmtree(scratch, ignore_errors=True)


if __name__ == "__main__":
    main()
