"""Settings as plain values, and creating a queue if it is missing."""

import asyncio
from datetime import timedelta

import pytest

import skein
from skein._settings import field_of


def test_every_setting_of_the_schema_has_a_keyword():
    assert set(map(field_of, skein.QueueOptions.__annotations__)) == set(skein.QueueSettings.DESCRIPTOR.fields_by_name)


def test_keywords_mean_the_same_as_the_schemas_settings(client, name):
    base = skein.QueueSettings(lease_ms=500, order_by_key=True)
    plain = client.create_queue(name, base, lease=1.5, retention="limits", max_age=timedelta(hours=1))
    raw = skein.QueueSettings(lease_ms=1_500, order_by_key=True, retention="RETENTION_LIMITS", max_age_ms=3_600_000)
    assert (client.create_queue(name, raw).settings, base.lease_ms) == (plain.settings, 500)
    changed = client.update_queue(name, lease=None, order_by_key=False, compaction=True).settings
    assert (changed.lease_ms, changed.order_by_key, changed.max_age_ms) == (30_000, False, 3_600_000)
    assert changed.HasField("compaction")
    assert not client.update_queue(name, compaction=False).settings.HasField("compaction")


def test_a_bad_setting_is_refused_by_name(client, name):
    bad = {
        "lease_ms": 5,
        "lease": "5s",
        "retention": "ever",
        "partitions": -1,
        "redelivery_delay": 1e9,
        "max_bytes": "",
    }
    for keyword, value in bad.items():
        with pytest.raises((TypeError, ValueError), match=f"^'?{keyword}"):
            client.ensure_queue(name, **{keyword: value})
    assert not client.list_queues(name)


def test_ensure_queue_leaves_a_queue_as_it_is_even_in_a_race(cluster, client, name):
    async def race():
        async with skein.aio.connect(cluster.servers) as aio:
            return await asyncio.gather(*(aio.ensure_queue(name, lease=lease) for lease in range(1, 5)))

    [lease_ms] = {queue.settings.lease_ms for queue in asyncio.run(race())}
    assert client.ensure_queue(name, lease=60).settings.lease_ms == lease_ms <= 4_000
    client.create_topic(topic := f"{name}.topic")
    with pytest.raises(skein.Refused, match="TOPIC_EXISTS"):
        client.ensure_queue(topic)
