"""What every client library must do. README.md describes the drivers."""

import subprocess

import pytest
from nodes import PATIENCE, until

KEPT = ("--retention", "limits", "--max-age", "1h")
TRACE_ID = "4bf92f3577b34da6a3ce929d0e0e4736"


def numbered(word, count):
    return [f"{word} {number:03}" for number in range(count)]


def first_attempts(bodies):
    return sorted(f"{body} 1" for body in bodies)


@pytest.mark.parametrize(("fault", "is_own_node"), [("kill", True), ("kill", False), ("freeze", True)])
def test_the_leader_fails(faulty, fault, is_own_node):
    faulty.create(*KEPT)
    leader = until(lambda: faulty.show("queue", "show", faulty.input)["leader_node_id"])
    others = list(faulty.cluster.servers)
    address = others.pop(leader - 1)
    faulty.variables["SKEIN_SERVERS"] = address if is_own_node else others[0]
    waiting, orders = numbered("wait", 5), numbered("order", 200)
    producer, worker = faulty.start("publish", faulty.input, stdin=subprocess.PIPE), faulty.worker()
    producer.stdin.write("\n".join([*waiting, *orders[:50], ""]).encode())
    until(lambda: len(faulty.begun()) >= 55)

    producer.stdin.write("\n".join([*orders[50:100], ""]).encode())
    getattr(faulty.cluster, fault)(leader)
    producer.communicate("\n".join([*orders[100:], ""]).encode(), 2 * PATIENCE)
    assert (producer.returncode, faulty.bodies(faulty.input)) == (0, waiting + orders)
    faulty.gate.touch()
    faulty.wait_for_outputs(waiting + orders)
    assert worker.poll() is None


def test_sigterm_commits_running_handlers_and_costs_no_attempt(steady):
    steady.create()
    orders = numbered("wait", 100)
    steady.publish(orders)
    worker = steady.worker()
    until(lambda: len(steady.begun()) == 20)
    worker.terminate()
    until(lambda: steady.group()["consumer_count"] == 0)
    steady.gate.touch()
    assert worker.wait(PATIENCE) == 0
    assert len(steady.begun()) == 20
    until(lambda: first_attempts(steady.bodies(steady.output)) == steady.begun())

    steady.worker()
    steady.wait_for_outputs(orders)
    assert steady.begun() == first_attempts(orders)


def test_a_stop_gives_up_on_a_handler_at_its_limit(steady):
    steady.create("--lease", "1h", "--partitions", "3")
    steady.publish(orders := [f"wait {key}:" for key in range(9)])
    worker = steady.worker(concurrency=1, stop_ms=100)
    [abandoned] = until(steady.begun)
    worker.terminate()
    assert worker.wait(PATIENCE) == 0
    steady.gate.touch()
    steady.worker()
    steady.wait_for_outputs(orders)
    assert steady.begun() == sorted([*first_attempts(orders), abandoned[:-1] + "2"])


def test_a_slow_handler_keeps_its_message(steady):
    steady.create("--lease", "3s")
    steady.publish(["wait"])
    steady.worker()
    until(steady.begun)
    # This one is due only after the first lease would have ended.
    steady.cluster.cli("publish", steady.input, "--delay", "5s", input="order\n")
    until(lambda: "order 1" in steady.begun())
    steady.gate.touch()
    steady.wait_for_outputs(["order", "wait"])
    assert steady.begun() == ["order 1", "wait 1"]


def test_a_poison_message_becomes_a_dead_letter_with_its_error(steady):
    steady.create("--max-deliveries", "2", "--redelivery-delay", "10ms")
    steady.publish(["fail", "reject", "order"])
    steady.worker()
    until(lambda: len(steady.bodies(steady.dead)) == 2)
    steady.wait_for_outputs(["order"])
    assert steady.begun() == ["fail 1", "fail 2", "order 1", "reject 1"]
    letters = {letter["body"]: letter["headers"] for letter in steady.cluster.stored(steady.dead)}
    assert "no such customer" in letters["fail"]["skein-dead-letter-error"]
    assert letters["reject"]["skein-dead-letter-error"] == "not an order"


def test_a_handler_chooses_its_delay_and_passes_the_trace_on(steady):
    steady.create("--redelivery-delay", "1h")
    header = f"traceparent=00-{TRACE_ID}-00f067aa0ba902b7-01"
    steady.cluster.cli("publish", steady.input, "--header", header, input="later\n")
    steady.worker()
    steady.wait_for_outputs(["later"])
    assert steady.begun() == ["later 1", "later 2"]
    assert TRACE_ID in steady.cluster.stored(steady.output)[0]["headers"]["traceparent"]


def test_keys_stay_in_order_while_partitions_are_added(steady):
    steady.create("--partitions", "2", "--order-by-key")
    orders = [f"{number % 7}:{number:03}" for number in range(100)]
    producer = steady.start("publish", steady.input, stdin=subprocess.PIPE)
    steady.worker()
    producer.stdin.write("\n".join([*orders[:50], ""]).encode())
    until(steady.begun)
    steady.show("queue", "update", steady.input, "--partitions", "4")
    producer.communicate("\n".join([*orders[50:], ""]).encode(), PATIENCE)
    steady.wait_for_outputs(orders)
    assert sorted(steady.bodies(steady.output), key=lambda body: body[0]) == sorted(orders)


def test_requests_get_replies_and_errors(steady):
    steady.publish([])
    server = steady.start("serve", steady.input)
    assert steady.run("request", steady.input, "geese") == "GEESE"
    assert steady.run("request", steady.input, "refuse") == "error unknown-product"
    assert steady.cluster.cli("request", steady.input, "ducks").strip() == "DUCKS"
    server.terminate()
    assert server.wait(PATIENCE) == 0


def test_tls_and_logins_are_checked(steady, three_nodes, tmp_path):
    steady.variables["SKEIN_PASSWORD"] = "wrong"
    assert "CREDENTIALS_INVALID" in steady.run("publish", steady.input, lines=["a"], status=1)
    del steady.variables["SKEIN_USER"], steady.variables["SKEIN_PASSWORD"]
    steady.cluster.node("certificate", "--ca", steady.cluster.dir, "--user", "admin", "--out", tmp_path)
    steady.variables |= {"SKEIN_CERT": str(tmp_path / "admin.crt"), "SKEIN_KEY": str(tmp_path / "admin.key")}
    steady.publish(["b"])
    steady.variables["SKEIN_CA"] = str(three_nodes.dir / "ca.crt")
    assert "certificate" in steady.run("publish", steady.input, lines=["c"], status=1)
    assert steady.bodies(steady.input) == ["b"]
