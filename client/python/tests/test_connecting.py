"""TLS, logins, namespaces, and arguments that are wrong."""

from datetime import datetime

import pytest
from nodes import PATIENCE, Cluster, free_ports, until

import skein
from skein._message import to_wire
from skein.broker.v1 import access_pb2 as access


@pytest.fixture(scope="module")
def admin(secure):
    with skein.connect(secure.servers, ca=secure.ca, **secure.login) as admin:
        yield admin


def new_token(admin, name):
    return admin.call(access.CreateTokenRequest(user="admin", name=name), access.CreateTokenResponse).secret


def test_each_way_to_log_in(secure, admin, tmp_path, monkeypatch):
    secure.node("certificate", "--ca", secure.dir, "--user", "admin", "--out", tmp_path)
    ways = {
        "token": {"token": new_token(admin, "ways") + "\n", "ca": secure.ca.read_bytes()},
        "certificate": {"cert": tmp_path / "admin.crt", "key": tmp_path / "admin.key"},
        "password": {},
    }
    for variable, value in secure.environment.items():
        monkeypatch.setenv(variable, value)
    monkeypatch.delenv("SKEIN_USER")
    monkeypatch.delenv("SKEIN_PASSWORD")
    for method, options in ways.items():
        if method == "password":
            monkeypatch.setenv("SKEIN_USER", "admin")
            monkeypatch.setenv("SKEIN_PASSWORD", secure.login["password"])
        with skein.connect(**options) as client:
            me = client.call(access.WhoAmIRequest(), access.WhoAmIResponse)
            assert (me.user.name, me.method) == ("admin", method)
    with pytest.raises(skein.Refused, match="CREDENTIALS_MISSING"):
        skein.connect(secure.servers, ca=secure.ca)


def test_a_refused_client_hears_why(secure, cluster):
    dead = f"127.0.0.1:{free_ports(1)[0]}"
    cases = [
        (secure.servers, {}, "TLS_REQUIRED"),
        (secure.servers, {"ca": cluster.dir / "ca.crt"}, "not signed by a CA"),
        (secure.servers, {"ca": secure.ca, "tls_server_name": "other.invalid"}, "not valid for this host name"),
        ([dead, *secure.servers], {"ca": secure.ca, "token": "wrong"}, "CREDENTIALS_INVALID"),
        (cluster.servers, {"ca": secure.ca}, "does not speak TLS"),
        (dead, {"timeout": 0.2}, dead),
    ]
    for servers, options, text in cases:
        with pytest.raises(skein.Refused, match=text):
            skein.connect(servers, **options)


def test_servers_of_two_clusters_are_refused(cluster, tmp_path):
    with Cluster(tmp_path, node_count=1) as other, pytest.raises(skein.Refused, match="different clusters"):
        skein.connect([cluster.servers[0], *other.servers])


def test_streams_in_a_namespace_go_on_with_a_new_token_and_end_without_one(secure, admin):
    admin.call(access.CreateNamespaceRequest(name="büro 1"), access.CreateNamespaceResponse)
    tokens = [new_token(admin, "first")]

    def revoke(name):
        admin.call(access.RevokeTokenRequest(user="admin", name=name), access.RevokeTokenResponse)

    with skein.connect(secure.servers, ca=secure.ca, token=lambda: tokens[-1], namespace="büro 1") as client:
        client.create_queue("mail")
        assert admin.list_queues() == []
        producer, consumer = client.producer("mail"), client.consumer("mail")
        stream = consumer._twin._streams[0]
        before = stream.inbox.to_resume().consumer_id
        tokens.append(new_token(admin, "second"))
        revoke("first")
        until(lambda: stream.inbox._membership.consumer_id != before)
        producer.send("renewed").result()
        consumer.receive(PATIENCE).ack().result()
        revoke("second")
        with pytest.raises(skein.Refused, match="CREDENTIALS_INVALID"):
            consumer.receive(PATIENCE)
        with pytest.raises(skein.SkeinError, match="CREDENTIALS_INVALID"):
            with producer:
                producer.send("denied").result()


def test_a_rate_quota_slows_a_producer_down_without_a_timeout(secure, admin):
    quota = access.Quota(publish_messages_per_s=100)
    admin.call(access.CreateNamespaceRequest(name="slow", quota=quota), access.CreateNamespaceResponse)
    with skein.connect(secure.servers, ca=secure.ca, namespace="slow", **secure.login) as client:
        client.create_queue("drip")
        with client.producer("drip", timeout=0.8) as producer:
            producer.send_many(["drop"] * 220)[-1].result()
            assert producer.send("last").result().offset == 220


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"servers": []}, "no server"),
        ({"servers": "localhost"}, "host:port"),
        ({"servers": "localhost:70000"}, "host:port"),
        ({"servers": "amqp://ann:sesame@localhost:5672"}, "host:port"),
        ({"servers": "http://localhost:1", "tls": True}, "plain text"),
        ({"user": "ann"}, "both a user and a password"),
        ({"user": "a:b", "password": "sesame"}, "colon"),
        ({"token": "open\nsesame"}, "token"),
        ({"ca": b"sesame"}, "PEM"),
        ({"namespace": "a\nb"}, "namespace"),
        ({"timeout": float("nan")}, "timeout"),
    ],
)
def test_wrong_options_are_named_without_their_secrets(options, text):
    with pytest.raises(ValueError, match=text) as raised:
        skein.aio.connect(**options)
    assert "sesame" not in str(raised.value)


def test_wrong_messages_are_refused_before_they_are_sent():
    with pytest.raises(TypeError, match="str or bytes, not int"):
        skein.Message(7)
    for fields in {"ttl": -1}, {"delay": 1e9}, {"priority": 256}, {"deliver_at": datetime(2030, 1, 1)}:
        with pytest.raises(ValueError, match=next(iter(fields))):
            to_wire(skein.Message(**fields))
    assert to_wire(skein.Message(ttl=0)).ttl_ms == 1, "0 would mean that it never expires"
