"""The calls that Terraform, NServiceBus, rabbitmqadmin and the topology operator make of the management API."""

import base64
import hashlib
import subprocess
import sys
from copy import deepcopy
from typing import Any
from urllib.parse import quote, unquote

import pika

from harness import Skein, is_listening, wait_until
from management_api import Api, compare
from rabbitmq import RabbitMq

ALL = {"configure": ".*", "write": ".*", "read": ".*"}
APP = "app:secret"
MESSAGE = {"routing_key": "orders", "payload": "one", "payload_encoding": "string", "properties": {}}
LIMIT = {"pattern": "^orders$", "apply-to": "quorum_queues", "priority": 100, "definition": {"delivery-limit": 100000}}
EXCHANGE = {"type": "topic", "durable": True, "auto_delete": False, "internal": False, "arguments": {}}
RABBITMQ_PORT = 15672
RABBITMQADMIN = """declare queue name=cli queue_type=quorum; declare exchange name=cli type=fanout;
declare binding source=cli destination=cli; publish exchange=cli routing_key=k payload=hi; get queue=cli;
declare user name=cli password=secret tags=management; declare permission vhost=/ user=cli configure= write= read=.*;
declare policy name=cli pattern=cli definition={"max-length":5}; declare vhost name=cli; show overview; list nodes;
list queues; list exchanges; list bindings; list users; list vhosts; list permissions; list policies; list connections;
list channels; list consumers; list parameters; list operator_policies; list vhost_limits; export all.json;
import all.json; purge queue name=cli; delete binding source=cli destination=cli destination_type=queue;
delete queue name=cli; delete exchange name=cli; delete user name=cli; delete vhost name=cli"""


class Cluster(Skein):
    """Only node 1 has the HTTP API turned on."""

    def start(self, node: int) -> None:
        self.sections = "[http]\napi = true" if node == 1 else ""
        super().start(node)


def run(skein: Cluster, rabbitmq: RabbitMq | None) -> bool:
    ours = Api([7201, 7202, 7203], is_skein=True)
    closed_until_secured(ours)
    ours.types.clear()
    common_calls(ours, skein.ports[1])
    types = deepcopy(ours.types)
    own_rules(ours)
    print(f"Skein: {ours.call_count} calls, {len(ours.faults)} failed")
    if rabbitmq is None:
        return not ours.faults
    program = next(rabbitmq.program.parents[1].glob("lib/rabbitmq/plugins/*/priv/www/cli/rabbitmqadmin"))
    for line in RABBITMQADMIN.split(";"):
        command = [sys.executable, str(program), "-H127.0.0.1", "-P7202", "-uroot", "-psecret", *line.split()]
        subprocess.run(command, cwd=skein.directory, stdout=subprocess.DEVNULL, check=True)
    theirs = Api([RABBITMQ_PORT], is_skein=False)
    rabbitmq.plugins = (*rabbitmq.plugins, "rabbitmq_management")
    with rabbitmq:
        wait_until("RabbitMQ's management API", lambda: is_listening(RABBITMQ_PORT))
        theirs("PUT users/root", 201, {"password": "secret", "tags": "administrator"})
        common_calls(theirs, rabbitmq.ports[0])
    print(f"RabbitMQ: {theirs.call_count} calls, {len(theirs.faults)} failed")
    return compare(types, theirs.types) and not ours.faults and not theirs.faults


def closed_until_secured(api: Api) -> None:
    opened, closed = Api([7201], is_skein=True), Api([7202, 7203], is_skein=True)
    closed("PUT queues/%2F/early", 405, {})
    closed("GET users", 403)
    closed.get("queues", [])
    opened("PUT queues/%2F/early", 403, {}, host="rebound.test", origin="http://rebound.test")
    opened("GET users", 403, host="rebound.test")
    opened("PUT users/root", 201, {"password": "secret", "tags": "administrator"})
    opened("PATCH v1/security", 200, {"required": True}, login="root:secret")
    api.faults += opened.faults + closed.faults
    api("PUT queues/%2F/early", 401, {})


def common_calls(api: Api, amqp_port: int) -> None:
    api.login = "root:secret"
    access(api)
    topology(api)
    nservicebus(api)
    messages(api)
    clients(api, amqp_port)
    cluster(api)
    definitions(api)
    for path in (
        "policies/shop/nsb",
        "exchanges/shop/events",
        "queues/shop/orders",
        "permissions/shop/app",
        "users/app",
    ):
        api.delete(path)


def hashed(password: str) -> dict[str, Any]:
    encoded = base64.b64encode(b"salt" + hashlib.sha512(b"salt" + password.encode()).digest()).decode()
    return {"password_hash": encoded, "hashing_algorithm": "rabbit_password_hashing_sha512"}


def access(api: Api) -> None:
    vhost = {"description": "The shop", "tags": "eu,live", "default_queue_type": "quorum", "tracing": False}
    api.converge("vhosts/shop", vhost, vhost | {"tags": ["eu", "live"]})
    api("PUT vhosts/shop", 204, vhost | {"default_queue_type": "classic"})
    api("PUT permissions/shop/root", 201 if api.is_skein else 204, ALL)
    api.converge("users/app", hashed("secret") | {"tags": "management,billing"}, {"tags": ["management", "billing"]})
    api("GET whoami", 200, like={"name": "app", "tags": ["management", "billing"]}, login=APP)
    api("PUT users/bad", 400, {"password_hash": "not Base64!", "tags": ""})
    api("GET users/bad", 404)
    api.converge("permissions/shop/app", dict.fromkeys(ALL, ""))
    api("PUT queues/shop/orders", 401, {}, login=APP)
    narrow = {"configure": "^orders$", "write": "", "read": "^(?!audit).*"}
    api("PUT permissions/shop/app", 204, narrow)
    api("PUT permissions/shop/app", 400, ALL | {"read": "("})
    api("PUT permissions/shop/nobody", 400, ALL)
    api.get("users/app/permissions", [narrow | {"vhost": "shop"}])
    api.get("vhosts/shop/permissions", [..., ...])
    api("PUT users/app", 401, {"password": "secret", "tags": "administrator"}, login=APP)
    api("PUT users/app", 401, {"password": "secret", "tags": "policymaker"}, login=APP)
    api("PUT permissions/shop/app", 401, ALL, login=APP)
    for line in ("GET users", "GET definitions", "DELETE vhosts/shop", "DELETE users/root"):
        api(line, 401, login=APP)
    for path, limit in (("vhost-limits/shop", "max-queues"), ("user-limits/app", "max-connections")):
        api(f"DELETE {path}/{limit}", 204)
        api.get(path, [])
        api(f"PUT {path}/{limit}", 204, {"value": 50})
        api.get(path, [{"value": {limit: 50}}])


def topology(api: Api) -> None:
    api.converge("queues/shop/orders", {"durable": True, "auto_delete": False, "arguments": {"x-queue-type": "quorum"}})
    api.converge("queues/shop/audit", {"durable": "true", "arguments": {"x-max-length": 9}}, {"type": "classic"})
    api.converge("queues/shop/log", {"durable": True, "arguments": {"x-queue-type": "stream"}}, {"type": "stream"})
    api.delete("queues/shop/log")
    api.get("queues/shop", [{"name": "audit"}, {"name": "orders"}])
    api("PUT queues/shop/audit", 400, {"arguments": {"x-max-length": 1}})
    api("PUT queues/shop/bad", 400, {"arguments": {"x-max-length": "long"}})
    api("PUT queues/shop/bad", 400, "{")
    api("PUT queues/none/bad", 404, {})
    api("DELETE queues/shop/audit", 401, login=APP)
    api.converge("exchanges/shop/events", EXCHANGE)
    api.converge("exchanges/shop/spread", EXCHANGE | {"type": "x-consistent-hash"})
    api("PUT exchanges/shop/events", 400, {"type": "fanout"})
    api("PUT exchanges/shop/bad", 400, {"type": "none"})
    keys: list[tuple[str, Any, Any]] = [
        ("", {}, "~"),
        ("a.*.#/~ b+ü", {}, "a.%2A.%23%2F%7E+b%2B%C3%BC"),
        ("k", {"n": 1}, ...),
    ]
    for ends in ("bindings/shop/e/events/q/orders", "bindings/shop/e/events/e/spread"):
        for key, arguments, properties_key in keys:
            binding = {"routing_key": key, "arguments": arguments}
            api(f"POST {ends}", 201, binding)
            located = unquote(api.location.split("/")[-1])
            api.get(ends, [binding | {"properties_key": located}])
            api.get(f"{ends}/{quote(located)}", {"properties_key": properties_key})
            api.delete(f"{ends}/{quote(located)}")
    api.get("bindings/shop/e/gone/q/gone", [])
    api("POST bindings/shop/e/events/q/gone", 404, {})
    api("POST bindings/shop/e/events/q/audit", 201, {"routing_key": "#"})
    api.get("queues/shop/audit/bindings", [{"source": ""}, {"source": "events"}])
    api.get("exchanges/shop/events/bindings/source", [{"destination": "audit"}])
    api.get("exchanges/shop/events/bindings/destination", [])
    api("DELETE exchanges/shop/events?if-unused=true", 400)


def nservicebus(api: Api) -> None:
    api("PUT policies/shop/nsb", 401, LIMIT, login=APP)
    api("PUT users/app", 204, {"password": "secret", "tags": ["policymaker"]})
    api("PUT policies/%2F/nsb", 401, LIMIT, login=APP)
    flags = {flag["name"]: flag["state"] for flag in api.get("feature-flags")}
    assert flags["stream_queue"] == "enabled", flags
    api.login = APP
    api.get("overview", {"disable_stats": False, "rabbitmq_version": ..., "cluster_name": ...})
    api.get("queues/shop/orders", {"delivery_limit": 20, "effective_policy_definition": {}})
    api.converge("policies/shop/nsb", LIMIT)
    api.get("queues/shop/orders", {"delivery_limit": 100000, "policy": "nsb"})
    api("PUT policies/shop/nsb", 204, LIMIT | {"definition": {"delivery-limit": -1}})
    api.get("queues/shop/orders", {"delivery_limit": "unlimited"})
    api("PUT policies/shop/bad", 400, LIMIT | {"definition": {"none": 1}})
    api.login = "root:secret"


def messages(api: Api) -> None:
    publish, get = "POST exchanges/shop/events/publish", "POST queues/shop/audit/get"
    first = MESSAGE | {"properties": {"delivery_mode": 2, "type": "paid", "headers": {"n": 1, "list": ["a", True]}}}
    second = MESSAGE | {"payload": "/wA=", "payload_encoding": "base64", "properties": {"priority": 1}}
    for message in (first, second):
        api(publish, 200, message, {"routed": True})
    api("POST exchanges/shop/amq.direct/publish", 200, MESSAGE, {"routed": False})
    api("POST exchanges/shop/none/publish", 404, MESSAGE)
    api(publish, 400, MESSAGE | {"properties": {"user_id": "app"}})
    api(publish, 401 if api.is_skein else 400, MESSAGE, login=APP)
    peek = {"count": "5", "ackmode": "ack_requeue_true", "encoding": "auto"}
    api(get, 401, peek, login=APP)
    api(get, 200, peek, [first | {"exchange": "events", "redelivered": False, "message_count": 1}, second])
    take = peek | {"count": 1, "ackmode": "ack_requeue_false", "truncate": 2}
    api(get, 200, take, [{"payload": "on", "payload_bytes": 3, "redelivered": True}])
    api.get("queues/shop/audit", {"messages": 1})
    api("DELETE queues/shop/audit?if-empty=true", 400)
    api("DELETE queues/shop/audit/contents", 204)
    api(get, 200, peek, [])
    api("POST exchanges/shop/amq.default/publish", 200, MESSAGE, {"routed": True})


def clients(api: Api, port: int) -> None:
    connection = pika.BlockingConnection(pika.URLParameters(f"amqp://root:secret@127.0.0.1:{port}/shop?heartbeat=0"))
    connection.channel(1).close()
    channel = connection.channel(2)
    channel.confirm_delivery()
    channel.basic_qos(prefetch_count=7)
    channel.basic_consume("orders", lambda *_: None, consumer_tag="worker")
    like = {"number": 2, "confirm": True, "prefetch_count": 7, "consumer_count": 1, "messages_unacknowledged": 1}
    listed = api.get("vhosts/shop/channels", [like], lags=True)[0]
    consumer = {"consumer_tag": "worker", "ack_required": True, "queue": {"name": "orders", "vhost": "shop"}}
    api.get(f"channels/{quote(listed['name'])}", like | {"consumer_details": [consumer]})
    api.get("consumers/shop", [consumer])
    api.get("queues/shop/orders", {"consumer_details": [consumer]}, lags=True)
    path = f"connections/{quote(listed['connection_details']['name'])}"
    api.get(path, {"user": "root", "vhost": "shop", "channels": 1, "protocol": "AMQP 0-9-1"})
    api.get("overview", {"object_totals": {"connections": 1, "channels": 1, "consumers": 1}})
    api("GET connections", 200, like=[], login=APP)
    channel.basic_cancel("worker")
    api.get("consumers", [], lags=True)
    api(f"DELETE {path}", 204, x_reason="maintenance")
    try:
        connection.sleep(30)
        raise AssertionError("the connection is still open")
    except pika.exceptions.ConnectionClosedByBroker as closed:
        assert closed.reply_code == 320 and "maintenance" in closed.reply_text, closed
    api.get("connections", [], lags=True)


def cluster(api: Api) -> None:
    api.get(f"nodes/{api.get('nodes')[0]['name']}", {"running": True, "partitions": [], "disk_free_alarm": False})
    api("GET nodes/none@nowhere", 404)
    api.get("cluster-name", {"name": ...})
    api("PUT feature-flags/quorum_queue/enable", 204, {})
    for check in ("alarms", "local-alarms", "virtual-hosts", "is-in-service", "node-is-quorum-critical"):
        api.get(f"health/checks/{check}", {"status": "ok"})
    api.get("health/checks/protocol-listener/amqp091", {"status": "ok"})
    api("GET health/checks/port-listener/1", 503, like={"status": "failed"})
    for path in ("operator-policies", "topic-permissions", "users/app/topic-permissions"):
        api.get(path, [])


def definitions(api: Api) -> None:
    everything, shop = api.get("definitions"), api.get("definitions/shop", {"queues": [..., ...], "bindings": [...]})
    api.delete("vhosts/shop")
    api("POST definitions", 204, everything)
    api("PUT vhosts/copy", 201)
    api("POST definitions/copy", 204, shop)
    for vhost in ("shop", "copy"):
        api.get(f"definitions/{vhost}", {name: shop[name] for name in ("queues", "exchanges", "bindings", "policies")})
    api.get("vhosts/shop", {"description": "The shop", "tags": ["eu", "live"]})
    api.get("vhost-limits/shop", [{"value": {"max-queues": 50}}])
    api("GET queues/shop/orders", 200, like={"messages": 0}, login=APP)
    api("POST definitions", 400, {"queues": [{"name": "lost", "vhost": "none", "durable": True}]})


def own_rules(api: Api) -> None:
    """What Skein refuses rather than grant more than RabbitMQ would, and where its own features meet this API."""
    api("PUT queues/%2F/kept", 403, {}, origin="http://elsewhere.test")
    api("PUT queues/%2F/kept", 413, content_length="1000000")
    api("PUT queues/%2F/kept", 201, {}, host="balancer.test")
    for line in ("DELETE vhosts/%2F", "DELETE vhosts/default", "PUT vhosts/default", "PUT permissions/default/root"):
        api(line, 400, ALL)
    api.get("queues/%2F/kept")
    api("POST exchanges/%2F/amq.direct/publish", 400, MESSAGE | {"properties": {"type": "x" * 256}})
    api("PUT topic-permissions/shop/root", 400, ALL | {"exchange": "amq.topic"})
    api("PUT vhost-limits/shop/max-connections", 400, {"value": 0})
    guest, ops = (hashed(name) | {"name": name, "tags": "administrator,night"} for name in ("guest", "ops"))
    api("PUT users/guest", 400, guest)
    api("POST definitions", 400, {"users": [ops], "topic_permissions": [ALL | {"user": "ops"}]})
    api("GET users/ops", 404)
    users = [hashed("secret") | {"name": "root", "tags": "administrator"}, guest, ops]
    api("POST definitions", 204, {"users": users, "permissions": [ALL | {"user": "guest", "vhost": "/"}]})
    api("PATCH v1/users/ops", 200, {"role": "ROLE_MONITOR"})
    api.get(
        "users", [{"name": "ops", "tags": ["night", "monitoring"], "password_hash": "<redacted>"}, {"name": "root"}]
    )
    api.get("v1/labels/namespaces/shop", {"description": "The shop"})
    api("PUT v1/users/ops/permissions/shop", 200, {"permission": {"consume": ["a.*", "b"], "publish": ["a*"]}})
    api.get("permissions/shop/ops", {"read": r"^a\..*$|^b$", "write": r"^(?!amq\.default$)(?:^a.*$)", "configure": ""})
    api.get("v1/users/ops/jwt-subjects", {"subjects": []})
    api("POST v1/queues?namespace=shop", 200, {"name": "parts", "settings": {"partitions": 2}})
    api("POST v1/queues?namespace=shop", 200, {"name": "work", "settings": {"dead_letter_queue": "audit"}})
    api("POST queues/shop/work/get", 400, {"ackmode": "ack_requeue_true", "encoding": "auto"})
    api("POST bindings/shop/e/amq.topic/q/audit", 201, {"routing_key": "#"})
    api.delete("vhosts/shop")
