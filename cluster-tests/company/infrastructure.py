"""Sets up the company of docs/operate/company.md from that page's own settings: names, a CA, nodes and HAProxy."""

import json
import os
import re
import shlex
import shutil
import socket
import ssl
import subprocess
import urllib.request
from pathlib import Path
from typing import Any

from harness import Processes, wait_until

HERE = Path(__file__).parent
NODES = (1, 2, 3)
BALANCER = "127.0.0.10"
HOSTS = {"localhost": "127.0.0.1", "mq.example.org": BALANCER, "id.example.org": "127.0.0.20"} | {
    f"skein-{node}": f"127.0.1.{node}" for node in NODES
}
NEW_CERTIFICATE = "openssl req -x509 -newkey rsa:2048 -noenc -days 60"


def blocks(language: str) -> list[str]:
    return re.findall(rf"```{language}\n(.*?)```", (HERE / "../../docs/operate/company.md").read_text(), re.S)


def words(line: str) -> list[str]:
    program, *arguments = shlex.split(line)
    built = {"skein": os.environ["SKEIN_BIN"], "skein-node": os.environ["SKEIN_NODE_BIN"]}
    return [built.get(program, program), *arguments]


def run(line: str, status: int = 0) -> str:
    """Returns a command's output or, if it is expected to fail, its error."""
    ran = subprocess.run(words(line), stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=120)
    assert ran.returncode == status, f"{line}: {ran.stdout}{ran.stderr}"
    return ran.stderr if status else ran.stdout


def prepare_machine() -> None:
    """Gives this mount namespace the company's names, and all programs its CA. Writes to the current directory."""
    Path("hosts").write_text("".join(f"{address} {name}\n" for name, address in HOSTS.items()))
    run("mount --bind hosts /etc/hosts")
    run(f"{NEW_CERTIFICATE} -subj /CN=Shop -keyout company.key -out company.crt -addext keyUsage=keyCertSign")
    run("keytool -importcert -noprompt -file company.crt -keystore company.p12 -storepass changeit")
    Path(".pki/nssdb").mkdir(parents=True)
    run("certutil -d sql:.pki/nssdb -A -t C,, -n Shop -i company.crt")
    for name in list(os.environ):
        if re.fullmatch(r"(?i:.*_proxy)|XDG_.*|JAVA_TOOL_OPTIONS|SKEIN_(?!.*BIN|CHROMIUM|SCREENSHOTS).*", name):
            del os.environ[name]
    ca = os.path.abspath("company.crt")
    os.environ.update(HOME=os.getcwd(), SSL_CERT_FILE=ca, GRPC_DEFAULT_SSL_ROOTS_FILE_PATH=ca)
    issue("id")


def issue(name: str) -> None:
    run(
        f"{NEW_CERTIFICATE} -subj /CN={name} -CA company.crt -CAkey company.key -keyout {name}.key -out {name}.crt "
        f"-addext subjectAltName=DNS:{name}.example.org -addext basicConstraints=CA:FALSE"
    )


class Script:
    """A script of this folder, whose functions commands.mjs serves. It ends with the process namespace."""

    def __init__(self, name: str) -> None:
        with open(f"{name}.log", "w") as log:
            pipe = subprocess.PIPE
            self.process = subprocess.Popen(["node", HERE / name], stdin=pipe, stdout=pipe, stderr=log, text=True)

    def __call__(self, *command: object) -> Any:
        assert self.process.stdin and self.process.stdout
        print(json.dumps(command), file=self.process.stdin, flush=True)
        answer = self.process.stdout.readline()
        assert answer, f"{command} has failed"
        return json.loads(answer)


class Cluster:
    """Three nodes with default timers, behind HAProxy."""

    def __init__(self, processes: Processes) -> None:
        self.processes = processes
        run("skein-node init --hosts skein-1,skein-2,skein-3 --out cluster")
        shutil.copy("cluster/ca.crt", "skein-ca.crt")
        self.renew_certificate()
        for node in NODES:
            config = Path(f"cluster/node-{node}/node.toml")
            text = config.read_text() + blocks("toml")[0].replace("10.0.0.10", BALANCER)
            text = re.sub(r"(?m)^data_dir = .*", f'data_dir = "data-{node}"', text)
            config.write_text(text.replace("0.0.0.0", HOSTS[f"skein-{node}"]))
            run(f"skein-node run --check --config {config}")
            self.start(node)
        wait_until("the nodes", lambda: all(self.answers(node, "/readyz") for node in NODES))
        text = blocks("text")[0].replace("bind :", f"bind {BALANCER}:")
        limits = "global\n    maxconn 400\n    stats socket unix@./haproxy.socket\n"
        Path("haproxy.cfg").write_text(text.replace("defaults", f"{limits}defaults\n    source {BALANCER}"))
        processes.spawn("haproxy", ["haproxy", "-db", "-f", "haproxy.cfg"])
        run("skein context add admin --from cluster/cluster.json")
        self.settle()
        for line in blocks("sh")[1].splitlines():
            run(f"{line} --timeout 60s")

    def start(self, node: int) -> None:
        self.processes.spawn(f"node-{node}", words(f"skein-node run --config cluster/node-{node}/node.toml"))

    def settle(self) -> None:
        """Waits until any node may fail, and HAProxy uses all."""

        def are_all_up() -> bool:
            with socket.socket(socket.AF_UNIX) as stats:
                if stats.connect_ex("haproxy.socket"):
                    return False
                stats.sendall(b"show stat -1 4 -1\n")
                return len(re.findall(",UP,.*L7OK", stats.makefile().read())) == 3 * len(NODES)

        run("skein --context admin cluster rolling-check --wait 90s")
        wait_until("HAProxy's checks", are_all_up)

    def answers(self, node: int, path: str, token: str = "") -> bool:
        request = urllib.request.Request(f"https://skein-{node}:7201{path}", None, {"authorization": f"Bearer {token}"})
        try:
            with urllib.request.urlopen(request, timeout=30, context=ssl.create_default_context(cafile="skein-ca.crt")):
                return True
        except OSError:
            return False

    def renew_certificate(self) -> None:
        issue("mq")
        for node in NODES:
            for name in ("mq.key", "mq.crt"):
                shutil.copy(name, f"cluster/node-{node}")

    def shows_newest_certificate(self) -> bool:
        shown = {ssl.get_server_certificate(("mq.example.org", 9100 + node), timeout=30) for node in NODES}
        return shown == {Path("mq.crt").read_text()}
