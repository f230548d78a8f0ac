"""Tests how results become tables and a chart, and how generators are followed. No broker is started."""

import json
import os
import resource
import sys
import time
from pathlib import Path
from xml.etree import ElementTree

import pytest

import chart
import counters
import pages
import progress
import releases
import schedule
import vanishing
from generator import Generator
from results import FAILED, HEADLINES, NO_COUNTERPART, TIMED_OUT, Row, amend, losses

ROOT = Path(__file__).parents[2]


def report(rate, ms=1.0, cpu=10.0, **more):
    return {"confirmed_per_s": rate, "confirm_ms": {"p50": ms, "p99": 2 * ms}, "broker_cpu_us_per_msg": cpu, **more}


@pytest.fixture
def results():
    reports = {
        "skein": {
            "many": [report(9_000), report(30_000), report(10_000)],
            "single": [report(1_000, ms=1.0)],
            "small": [{"missing": TIMED_OUT}],
            "large": [report(999, cpu=40.0), {"missing": FAILED}],
            "topic": [report(5_000)],
            "topic-400": [report(8_000)],
            "topic-4000": [report(6_000)],
            "kill": [{"gap_ms_max": gap} for gap in (30, 10, 20)],
        },
        "old": {"many": [report(4_000)], "topic-400": [report(8_000)], "topic-4000": [{"missing": TIMED_OUT}]},
        "kafka": {
            "many": [report(8_000, received_per_s=2_500)],
            "single": [report(1_000, ms=0.5)],
            "small": [report(100)],
            "large": [report(1_000)],
            "topic": [{"missing": NO_COUNTERPART}],
            "kill": [{"gap_ms_max": 10_000}],
        },
        "rabbitmq": {"many": [{"missing": FAILED}], "topic": [report(1_000)]},
    }
    machine = {"cpu": "Z80", "cores": 2, "memory_gib": 8, "kernel": "6.1", "file_system": "ext4"}
    return {
        "date": "2001-02-03",
        "release": "abc1234",
        "minutes": 1.0,
        "machine": machine | {"disk_mb_per_s": 400, "load_average": 0.0},
        "options": {"seconds": 4},
        "systems": {name: {"version": "1.0", "reports": its} for name, its in reports.items()},
        "not_installed": ["nats"],
    }


def cells(table, title):
    (line,) = (line for line in table.splitlines() if line.startswith(f"| {title}"))
    return [cell.strip() for cell in line.split("|")[2:-1]]


def test_ratios_use_medians_and_what_was_also_consumed(results):
    table = pages.ratios(results)
    assert cells(table, "100 queues, one") == ["10,000/s", "failed", "4.0×"]
    assert cells(table, "Leader killed") == ["20.0 ms", "not run", "500×"]
    assert cells(table, "One message") == ["1.00 ms", "not run", "**0.50×**"]


def test_cells_say_what_is_missing(results):
    table = pages.ratios(results)
    assert cells(table, "A topic to 400") == ["5,000/s", "5.0×", "no counterpart"]
    assert cells(table, "Pipelined, 100 B") == ["timed out", "not run", "Skein: timed out"]
    assert cells(table, "Pipelined, 1 KiB")[0] == "999/s (1 of 2 failed)"
    assert "Not installed: NATS" in pages.run(results)


def test_every_loss_is_listed_however_narrow(results):
    found = [(loss.row.key, loss.theirs, loss.ratio) for loss in losses(results, list(HEADLINES))]
    assert found == [("single", "kafka", 0.5), ("small", "kafka", None), ("large", "kafka", 0.999)]
    assert pages.sections(results)["losses"].splitlines()[:3] == [
        "- One message at a time: median confirm: 0.50× vs Kafka, no fsync.",
        "- Pipelined, 100 B: no result vs Kafka, no fsync.",
        "- Pipelined, 1 KiB: 0.99× vs Kafka, no fsync.",
    ]
    assert "- Pipelined, 1 KiB: CPU per message: 0.25× vs Kafka, no fsync." in pages.sections(results)["losses"]


@pytest.mark.parametrize(
    ("ours", "peer_rate", "ratios"),
    [
        (report(990), 1_030, []),
        (report(989), 990, [989 / 990]),
        ({"missing": FAILED}, 1_000, [None]),
    ],
)
def test_a_paced_rate_is_lost_only_by_falling_behind(results, ours, peer_rate, ratios):
    results["systems"]["skein"]["reports"]["paced"] = [report(1_000)]
    results["systems"]["skein-kafka"] = {"reports": {"paced": [ours]}}
    results["systems"]["kafka"]["reports"]["paced"] = [report(peer_rate)]
    assert [loss.ratio for loss in losses(results, [Row("paced", "", "rate")])] == ratios


def test_keeping_up_does_not_excuse_a_loss_in_cpu(results):
    results["systems"]["skein"]["reports"]["paced"] = [report(1_000, cpu=2_000)]
    results["systems"]["kafka"]["reports"]["paced"] = [report(1_000, cpu=1_000)]
    assert [loss.ratio for loss in losses(results, [Row("paced", "", "cpu")])] == [0.5]


def test_the_earlier_release_is_compared_row_by_row(results):
    (table,) = releases.tables(results)
    assert cells(table, "100 queues, one message in flight each |") == ["4,000/s", "10,000/s (9,000–30,000)", "2.50"]
    assert cells(table, "A topic to 4,000 queues, no consumers |") == ["timed out", "6,000/s", ""]
    assert cells(table, "The rate with 4,000") == ["", "0.75", ""]
    assert cells(table, "Pipelined, 100 B") == ["not run", "timed out", ""]


def test_a_ratios_range_pairs_the_rounds_despite_a_failed_one(results):
    results["systems"]["old"]["reports"]["many"] = [{"missing": FAILED}, report(10_000), report(5_000)]
    assert cells(releases.tables(results)[0], "100 queues, one message in flight each |")[2] == "1.33 (2.00–3.00)"


def test_two_threads_are_compared_with_one(results):
    cpu = {"solo-1": 10, "solo-2": 12, "old-solo-1": 10, "old-solo-2": 15}
    results["systems"] = {system: {"reports": {"small": [report(1, cpu=us)]}} for system, us in cpu.items()}
    ratios = [cells(table, "Pipelined, 100 B: CPU")[2] for table in releases.tables(results)]
    assert ratios == ["1.00", "0.80", "1.20", "1.50"]


def test_releases_alternate_and_peers_repeat_their_tools():
    def order(*named):
        return [(*turn.systems, turn.tool_rounds) for turn in schedule.turns(schedule.wanted_systems(list(named)), 2)]

    assert order("skein-amqp", "old") == [("skein-amqp", 1), ("old-amqp", 1), ("old-amqp", 1), ("skein-amqp", 1)]
    assert order("skein-amqp", "rabbitmq") == [("skein-amqp", 2), ("rabbitmq", 2)]
    assert {system for *systems, _ in order() for system in systems} == set(schedule.DEFAULT_SYSTEMS)


def test_counters_are_per_message_or_absent():
    before = counters.Reading(1, {"sleeps": {1: 10, 2: 500}, "segments": {}, "writes": {1: 1}})
    after = counters.Reading(3, {"sleeps": {1: 40, 3: 10}, "segments": {0: 9}, "entries": {1: 5}, "writes": {}})
    assert after.per_message(before, 10) == {"sleeps": 2}
    texts = {1: "skein_log_syncs_total 3\nskein_confirm_seconds_count 1\n", 2: "skein_log_syncs_total 4\n"}
    assert counters.of_metrics(texts) == {"durable_writes_per_msg": {1: 3, 2: 4}}


def test_the_kernels_counters_agree_with_getrusage():
    def own():
        usage = resource.getrusage(resource.RUSAGE_SELF)
        return time.process_time() * 1e6, usage.ru_minflt + usage.ru_majflt

    pid = os.getpid()
    before, cpu, faults, after = own(), counters.cpu_us([pid])[pid], counters.page_faults([pid]), own()
    assert before[0] <= cpu <= after[0]
    assert before[1] <= faults <= after[1]


def test_counters_and_idle_clusters_are_published_where_they_were_measured(results):
    assert "entries" not in pages.sections(results)["cpu"]
    added = {"slow": [report(100, entries_per_msg=1.1)], "idle": [{"cpu_ms_per_s": 9, "rss_mib": 150}]}
    results["systems"]["skein"]["reports"] |= added
    assert "| 100 messages a second | 1.10 / not counted |\n" in pages.sections(results)["cpu"]
    assert "| Skein, gRPC | 9.00 ms/s | 150 MiB |" in pages.sections(results)["cluster"]


def test_the_readme_has_ranges_and_the_brokers_cpu(results):
    results["systems"]["skein-kafka"] = {"reports": {"cold": [report(rate, cpu=2) for rate in (999, 1_500, 2_000)]}}
    results["systems"]["kafka"]["reports"]["cold"] = [report(1_000, cpu=1)] * 3
    table = pages.readme_table(results)
    assert cells(table, "Kafka's consumer") == ["1,500/s", "1,000/s", "1.5× (0.99–2.0)", "2.00 µs", "1.00 µs"]
    assert "Medians of 3 rounds" in table


def test_tools_are_compared_on_the_same_protocol(results):
    reads = {"rchar_per_byte": 4, "read_bytes_per_byte": 1}
    ours = {"cold": [{"received_per_s": 300}], "cold-one": [reads]}
    results["systems"]["skein-kafka"] = {"version": "1.0", "reports": ours}
    results["systems"]["kafka"]["reports"] |= {"cold": [{"received_per_s": 100}], "cold-one": [dict.fromkeys(reads, 2)]}
    table = pages.comparisons(results)
    assert cells(table, "Cold read, 1 ")[:4] == ["Kafka, no fsync", "300/s", "100/s", "3.0×"]
    assert cells(table, "Cold read, one of 64 partitions: bytes read")[1:4] == ["4.00", "2.00", "**0.50×**"]


def test_the_earlier_release_appears_only_in_its_own_table(results):
    results["systems"]["old"]["reports"]["kill"] = [{"gap_ms_max": 40}] * 3
    with_release = pages.sections(results)
    assert cells(with_release["release"], "Leader killed") == ["40.0 ms", "20.0 ms", "0.50 (0.25–0.75)"]
    assert cells(with_release["release"], "One message") == ["not run", "1.00 ms", ""]
    del results["systems"]["old"]
    assert pages.sections(results) == with_release | {"release": "The previous release was not measured."}


def test_a_cell_has_both_latencies_or_one_reason(results):
    assert cells(pages.sections(results)["latency"], "Pipelined, 100 B") == ["timed out", "not run", "1.00 / 2.00"]


@pytest.mark.parametrize(
    ("rates", "is_steady"),
    [
        ([], False),
        ([100] * 5, False),
        ([100, 103, 106, 109, 112, 115], False),
        ([100, 100, 100, 80, 80, 80], False),
        ([10, 90, 110, 100, 115, 90, 101], True),
    ],
)
def test_a_rate_is_steady_once_it_has_no_trend(rates, is_steady):
    assert progress.is_steady(rates) == is_steady


def test_the_producers_intervals_are_read_and_its_summary_is_not():
    line = "900 records sent, 899.1 records/sec (0.88 MB/sec), 12.5 ms avg latency, 40.0 ms max latency"
    assert progress.of_producer(f"{line}.") == {"confirmed_per_s": 899.1, "latency_ms": 12.5}
    assert not progress.of_producer(f"{line}, 9 ms 50th, 20 ms 95th, 30 ms 99th, 40 ms 99.9th.")


def test_the_consumers_count_is_read_and_its_timeout_is_a_failure():
    assert progress.of_consumer("2001-02-03 04:05:06:789, 0, 2.0000, 20.0000, 2048, 20480.0000, 0, 100, 2, 2") == 2048
    assert progress.of_consumer("time, threadId, data.consumed.in.MB, MB.sec") is None
    with pytest.raises(RuntimeError, match="Exiting"):
        progress.of_consumer("WARNING: Exiting before consuming the expected number of records")


def test_perf_tests_confirms_are_read():
    line = (
        "id: a, time 2.000 s, sent: 90 msg/s, confirmed: 80 msg/s, nacked: 0 msg/s, received: 7.5 msg/s, "
        "min/median/75th/95th/99th consumer latency: 1/2/3/4/5 µs, confirm latency: 100/1500/1600/1700/1800 µs"
    )
    assert progress.of_perf_test(line) == {"confirmed_per_s": 80, "received_per_s": 7.5, "latency_ms": 1.5}
    assert not progress.of_perf_test("id: a, sending rate avg: 90 msg/s")


def test_later_failovers_replace_whole_rows_and_nothing_else(results):
    reports = {"vanish": [{"gap_ms_max": 200}], "kill": [{"gap_ms_max": 5}], "many": [report(1)]}
    later = results | {"date": "2002-03-04", "systems": {"skein": {"version": "1.0", "reports": reports}}}
    amend(results, later)
    assert cells(pages.cluster_table(results), "Skein, gRPC")[2::2] == ["5.00 ms", "200 ms"]
    assert cells(pages.cluster_table(results), "Kafka")[2::2] == ["not run", "not run"]
    assert cells(pages.ratios(results), "100 queues, one")[0] == "10,000/s"
    assert pages.run(results).count("2002-03-04") == 1
    with pytest.raises(ValueError, match="no failovers"):
        amend(results, later | {"systems": {}})
    with pytest.raises(ValueError, match="skein is 2"):
        amend(results, later | {"systems": {"skein": {"version": "2", "reports": reports}}})


def test_only_the_packets_of_the_vanished_process_are_dropped():
    sockets = """LISTEN 0 50 *:9092 *:* users:(("java",pid=7,fd=3))
ESTAB 0 0 [::ffff:127.0.0.1]:40000  [::ffff:127.0.0.1]:9093  users:(("java",pid=7,fd=4))
ESTAB 0 0 127.0.0.1:40000 127.0.0.1:9094 users:(("java",pid=77,fd=4))"""
    assert vanishing.drop_rules(sockets, 7) == [
        "tcp dport 9092 drop",
        "tcp sport 9092 drop",
        "tcp sport 40000 tcp dport 9093 drop",
        "tcp sport 9093 tcp dport 40000 drop",
    ]


def test_bars_are_in_proportion(results):
    panel = ElementTree.fromstring(chart.draw(results)).find("{*}g")
    bars = [(bar.get("class"), float(bar.get("width"))) for bar in panel.findall("{*}rect")]
    assert bars == [("skein", chart.BAR_WIDTH), ("peer", chart.BAR_WIDTH / 4)]
    assert "failed" in [text.text for text in panel.findall("{*}text")]


def test_a_run_without_peers_renders(results):
    results["systems"] = {"skein": results["systems"]["skein"]}
    assert "No peer was measured." in pages.files(results, ROOT)[pages.PAGE]


def test_only_the_text_between_markers_is_replaced():
    text = "a\n<!-- bench: x -->old<!-- /bench -->\nb\n<!-- bench: y -->kept<!-- /bench -->"
    filled = pages.fill(text, {"x": r"new \1"})
    assert filled == text.replace("old", "\n\nnew \\1\n\n")
    assert pages.fill(filled, {"x": r"new \1"}) == filled


@pytest.mark.parametrize(
    "text", ["", "<!-- bench: x --> <!-- bench: y --><!-- /bench -->", "<!-- bench: x --><!-- /bench -->" * 2]
)
def test_broken_markers_are_refused(text):
    with pytest.raises(ValueError, match="bench: x"):
        pages.fill(text, {"x": "new"})


def test_the_docs_agree_with_the_published_run():
    published = json.loads((ROOT / pages.PUBLISHED).read_text())
    for path, text in pages.files(published, ROOT).items():
        assert (ROOT / path).read_text() == text, f"run: cargo xtask bench --render {pages.PUBLISHED}"


def test_a_generator_that_fails_says_why():
    with pytest.raises(RuntimeError, match="no quorum"):
        list(Generator([sys.executable, "-c", "exit('no quorum')"]).lines(60))


def test_a_generator_takes_several_loads_and_one_that_hangs_times_out():
    generator = Generator([sys.executable, "-uc", "while True: print(input()); print('done')"])
    for load in ("first", "second"):
        generator.send(load)
        assert list(generator.lines(60)) == [load]
    with pytest.raises(TimeoutError):
        list(generator.lines(0.05))
    generator.kill()
