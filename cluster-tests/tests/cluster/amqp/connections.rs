//! Tests AMQP connections and channels: their handshakes, their limits, and their handling of bad input.

mod raw;

use std::{fs, net::SocketAddr, process::Command, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use lapin::{
    BasicProperties, ExchangeKind,
    options::{
        BasicGetOptions, BasicPublishOptions, ExchangeDeclareOptions, QueueBindOptions, QueueDeclareOptions,
    },
    types::FieldTable,
};
use rustix::fs::{FallocateFlags, fallocate};
use skein_amqp::{
    AMQPClass, Frame, PROTOCOL_HEADER, Payload,
    protocol::{access, basic, channel, confirm, connection, exchange, queue, tx},
    types::AMQPValue,
};
use skein_client::Quota;
use skein_cluster_tests::{
    amqp,
    cluster::{Cluster, Setup},
    kafka,
    mount::DiskKind,
    process::{Process, node_binary},
    scenario,
    security::all_in,
    wait,
};

use self::raw::{
    Raw, TUNED, close_channel, close_connection, declare, frame, method, named, open_channel, publish,
    refused,
};

const LIMIT: Duration = Duration::from_secs(90);
const STEP_LIMIT: Duration = Duration::from_secs(20);

const GUEST: &[u8] = b"\0guest\0guest";
const MESSAGE_BYTES_MAX: usize = 1 << 20;

fn one_node(settings: &str) -> Setup {
    Setup {
        node_count: 1,
        shards: 1,
        settings: settings.to_owned(),
        variables: Vec::new(),
        ..Setup::default()
    }
}

#[tokio::test]
async fn connections_keep_to_the_protocol_whatever_their_clients_do() {
    let setup = one_node(&format!("[amqp]\nmessage_bytes_max = {MESSAGE_BYTES_MAX}\n"));
    scenario::run_with(&setup, LIMIT, async |scenario| {
        let cluster = &mut scenario.cluster;
        let address = cluster.amqp_address(1)?;
        let others = async {
            Box::pin(a_stock_client_declares_publishes_and_gets(cluster)).await.context("lapin")?;
            Box::pin(handshakes_are_refused(address)).await.context("handshakes")?;
            Box::pin(bad_frames_close_the_connection(address)).await.context("bad frames")?;
            Box::pin(bad_requests_close_the_channel(address)).await.context("bad requests")?;
            Box::pin(closes_cross_and_wait(address)).await.context("closes")?;
            Box::pin(nothing_that_was_read_is_lost(address)).await.context("hanging up")
        };
        tokio::try_join!(others, Box::pin(a_silent_client_gets_heartbeats_and_is_dropped(address)))?;

        let mut last = Raw::guest(address).await?;
        wait::until("the end of the other connections", STEP_LIMIT, async || {
            let open = (
                cluster.metric(1, "skein_amqp_connections").await?,
                cluster.metric(1, "skein_amqp_channels").await?,
            );
            ensure!(open == (1, 1), "{open:?} connections and channels");
            Ok(())
        })
        .await?;
        let told = async move {
            refused(
                last.answer().await,
                "channel 0: 320 in 0.0: CONNECTION_FORCED - broker forced connection closure",
            )
        };
        let (status, ()) = tokio::try_join!(cluster.terminate(1), told)?;
        ensure!(status.success(), "the node ended with {status}");
        cluster.restart(1)?;
        cluster.wait_ready().await
    })
    .await;
}

async fn a_stock_client_declares_publishes_and_gets(cluster: &Cluster) -> Result<()> {
    let connection = amqp::connect(cluster, 1).await?;
    let channel = amqp::confirming_channel(&connection).await?;
    let none = FieldTable::default;
    channel
        .exchange_declare("lo\ngs".into(), ExchangeKind::Direct, ExchangeDeclareOptions::default(), none())
        .await?;
    let queue = channel.queue_declare("".into(), QueueDeclareOptions::exclusive(), none()).await?;
    ensure!(queue.name().as_str().starts_with("amq.gen-"), "{queue:?}");
    // The empty queue name and the empty key both stand for the queue that was declared last.
    channel.queue_bind("".into(), "logs".into(), "".into(), QueueBindOptions::default(), none()).await?;
    let body: Vec<_> = (0..MESSAGE_BYTES_MAX).map(|at| (at % 251) as u8).collect();
    let (options, properties) = (BasicPublishOptions::default(), BasicProperties::default());
    channel.basic_publish("logs".into(), queue.name().clone(), options, &body, properties).await?;
    let got = channel.basic_get("".into(), BasicGetOptions { no_ack: true }).await?;
    ensure!(got.context("the get has overtaken the publish")?.delivery.data == body, "the body differs");
    Ok(connection.close(200, "done".into()).await?)
}

async fn handshakes_are_refused(address: SocketAddr) -> Result<()> {
    for beginning in [&b"AMQP\x01\x01\x00\x0a"[..], b"GET / HTTP/1.1\r\n\r\n"] {
        let mut raw = Raw::connect(address).await?;
        raw.write(beginning).await?;
        ensure!(raw.rest().await? == PROTOCOL_HEADER[..], "no header follows {beginning:?}");
    }
    let tuned = |channel_max, frame_max| connection::TuneOk { channel_max, frame_max, heartbeat: 0 };
    let cases = [
        (
            "PLAIN",
            &b"\0guest\0wrong"[..],
            TUNED,
            "/",
            "channel 0: 403 in 0.0: ACCESS_REFUSED - Login was refused",
        ),
        ("CRAM-MD5", GUEST, TUNED, "/", "channel 0: 503"),
        ("PLAIN", &[0; 9_000], TUNED, "/", "channel 0: 501"),
        (
            "PLAIN",
            GUEST,
            tuned(1, 100),
            "/",
            "channel 0: 530 in 10.30: NOT_ALLOWED - negotiated frame_max = 100",
        ),
        (
            "PLAIN",
            GUEST,
            tuned(0, 4_096),
            "/",
            "channel 0: 530 in 10.30: NOT_ALLOWED - negotiated channel_max = 0",
        ),
        ("PLAIN", GUEST, TUNED, "nowhere", "channel 0: 530 in 10.40: NOT_ALLOWED - vhost nowhere not found"),
    ];
    for (mechanism, response, tuned, vhost, expected) in cases {
        refused(Raw::connect(address).await?.open(mechanism, response, tuned, vhost).await, expected)?;
    }
    Ok(())
}

/// Returns `basic.publish` to the default exchange, and a content header that announces `body_bytes`.
fn announce(channel: u16, key: u8, immediate: bool, body_bytes: u64) -> [Vec<u8>; 2] {
    let header = [&[0, 60, 0, 0][..], &body_bytes.to_be_bytes(), &[0, 0]].concat();
    [
        frame(1, channel, &[0, 60, 0, 40, 0, 0, 0, 1, key, u8::from(immediate) << 1]),
        frame(2, channel, &header),
    ]
}

async fn bad_frames_close_the_connection(address: SocketAddr) -> Result<()> {
    let [start, header] = announce(1, b'q', false, 2);
    let nest =
        |inner: Vec<u8>, _| [&[1, b'k', b'F'][..], &(inner.len() as u32).to_be_bytes(), &inner].concat();
    let table = (0..500).fold(Vec::new(), nest);
    let deep = [&[0, 50, 0, 10, 0, 0, 1, b'q', 0][..], &(table.len() as u32).to_be_bytes(), &table].concat();
    let flow = AMQPClass::Channel(channel::AMQPMethod::Flow(channel::Flow { active: false }));
    let cases = [
        // Only the header of a frame of 4 GiB.
        (vec![3, 0, 1, 255, 255, 255, 255], "501"),
        (vec![8, 0, 0, 0, 0, 0, 0, 0], "501"),
        (frame(9, 1, b"?"), "501"),
        (frame(1, 1, &deep), "501"),
        ([&start[..], &header, &frame(3, 1, b"abc")].concat(), "501 in 60.40"),
        (frame(3, 1, b"ab"), "505"),
        (frame(8, 1, b""), "505"),
        ([&start[..], &frame(3, 1, b"ab")].concat(), "505 in 60.40"),
        ([&start[..], &header, &method(1, &close_channel())].concat(), "505 in 60.40"),
        (method(2, &declare(named("q"))), "504 in 50.10: CHANNEL_ERROR - expected 'channel.open'"),
        (method(0, &open_channel()), "504"),
        (method(1, &open_channel()), "504 in 20.10: CHANNEL_ERROR - second 'channel.open' seen"),
        (method(1, &close_connection()), "503"),
        (announce(1, b'q', true, 0).concat(), "540 in 60.40: NOT_IMPLEMENTED - immediate=true"),
        (method(1, &flow), "540 in 20.20"),
    ];
    for (bytes, expected) in cases {
        let mut raw = Raw::guest(address).await?;
        raw.write(&bytes).await?;
        refused(raw.answer().await, &format!("channel 0: {expected}"))
            .with_context(|| format!("{bytes:?}"))?;
    }
    let mut raw = Raw::guest(address).await?;
    raw.call(2, open_channel()).await?;
    raw.call(3, open_channel()).await?;
    refused(
        raw.call(4, open_channel()).await,
        "channel 0: 530 in 0.0: NOT_ALLOWED - number of channels opened (3)",
    )?;
    // Until it receives `close-ok`, the node ignores everything else.
    let close_ok = AMQPClass::Connection(connection::AMQPMethod::CloseOk(connection::CloseOk {}));
    raw.write(&[method(1, &declare(named("ignored"))), method(0, &close_ok)].concat()).await?;
    ensure!(raw.rest().await?.is_empty(), "something has followed the close");
    refused(Raw::guest(address).await?.count("ignored").await, "channel 1: 404")
}

async fn bad_requests_close_the_channel(address: SocketAddr) -> Result<()> {
    let exchange = |name: &str, kind: &str, passive| {
        let declare =
            exchange::Declare { exchange: name.into(), kind: kind.into(), passive, ..Default::default() };
        method(1, &AMQPClass::Exchange(exchange::AMQPMethod::Declare(declare)))
    };
    let bind = |queue: &str, exchange: &str| {
        let bind = queue::Bind { queue: queue.into(), exchange: exchange.into(), ..Default::default() };
        method(1, &AMQPClass::Queue(queue::AMQPMethod::Bind(bind)))
    };
    let bind_exchange = |destination: &str, source: &str| {
        let bind =
            exchange::Bind { destination: destination.into(), source: source.into(), ..Default::default() };
        method(1, &AMQPClass::Exchange(exchange::AMQPMethod::Bind(bind)))
    };
    let passive = |name| method(1, &declare(queue::Declare { passive: true, ..named(name) }));
    let confirms = AMQPClass::Confirm(confirm::AMQPMethod::Select(confirm::Select { nowait: true }));
    let select_tx = method(1, &AMQPClass::Tx(tx::AMQPMethod::Select(tx::Select {})));
    let cases = [
        (passive("no"), "404 in 50.10: NOT_FOUND - no queue 'no' in vhost '/'"),
        (passive("amq.rabbitmq.reply-to.nobody"), "404 in 50.10"),
        (method(1, &declare(named("amq.mine"))), "403 in 50.10"),
        (exchange("no", "", true), "404 in 40.10: NOT_FOUND - no exchange 'no' in vhost '/'"),
        (exchange("x", "odd", false), "406 in 40.10: PRECONDITION_FAILED - unknown exchange type 'odd'"),
        (exchange("x", "x-delayed-message", false), "406 in 40.10"),
        (exchange("", "direct", false), "403 in 40.10"),
        (bind("", "amq.direct"), "404 in 50.20: NOT_FOUND - no previously declared queue"),
        (bind("no", "amq.direct"), "404 in 50.20: NOT_FOUND - no queue 'no'"),
        (bind("there", "no"), "404 in 50.20: NOT_FOUND - no exchange 'no'"),
        (bind("there", ""), "403 in 50.20"),
        (bind_exchange("no", "amq.direct"), "404 in 40.30: NOT_FOUND - no exchange 'no'"),
        (bind_exchange("amq.direct", "no"), "404 in 40.30: NOT_FOUND - no exchange 'no'"),
        (publish(1, "no", "key", b"body"), "404 in 60.40"),
        (
            publish(1, "", "there", &vec![0; MESSAGE_BYTES_MAX + 1]),
            "406 in 60.40: PRECONDITION_FAILED - message size",
        ),
        (announce(1, b'q', false, u64::MAX).concat(), "406 in 60.40"),
        ([method(1, &confirms), select_tx].concat(), "406 in 90.10"),
        (
            method(
                1,
                &AMQPClass::Basic(basic::AMQPMethod::Ack(basic::Ack { delivery_tag: 7, multiple: false })),
            ),
            "406",
        ),
    ];
    let mut raw = Raw::guest(address).await?;
    raw.call(2, open_channel()).await?;
    raw.write(&method(2, &declare(queue::Declare { nowait: true, ..named("there") }))).await?;
    raw.call(2, AMQPClass::Access(access::AMQPMethod::Request(access::Request::default()))).await?;
    for (bytes, expected) in cases {
        raw.write(&bytes).await?;
        refused(raw.answer().await, &format!("channel 1: {expected}"))?;
        raw.write(&publish(1, "", "there", b"the client did not know yet")).await?;
        raw.reopen().await?;
    }
    ensure!(raw.count("there").await? == 0, "a closed channel has published");
    ensure!(raw.count("amq.rabbitmq.reply-to").await? == 0);
    Ok(())
}

async fn closes_cross_and_wait(address: SocketAddr) -> Result<()> {
    let (mut raw, mut other) = (Raw::guest(address).await?, Raw::guest(address).await?);
    raw.write(&[publish(1, "no", "", b""), method(1, &close_channel())].concat()).await?;
    refused(raw.answer().await, "channel 1: 404")?;
    let answer = raw.answer().await?;
    ensure!(matches!(answer, AMQPClass::Channel(channel::AMQPMethod::CloseOk(_))), "{answer:?}");
    raw.reopen().await?;

    raw.call(1, declare(named("k"))).await?;
    raw.call(1, declare(queue::Declare { exclusive: true, ..named("own") })).await?;
    refused(other.count("own").await, "channel 1: 405")?;
    other.reopen().await?;
    // Two channels interleave the frames of their messages.
    raw.call(2, open_channel()).await?;
    let ([first, first_header], [second, second_header]) =
        (announce(1, b'k', false, 2), announce(2, b'k', false, 1));
    let bodies = [frame(3, 1, b"a"), frame(3, 2, b"b"), frame(3, 1, b"c")].concat();
    raw.write(&[first, second, first_header, second_header, bodies].concat()).await?;
    let answer = raw.call(0, close_connection()).await?;
    ensure!(matches!(answer, AMQPClass::Connection(connection::AMQPMethod::CloseOk(_))), "{answer:?}");
    ensure!(other.count("k").await? == 2, "close-ok has overtaken the publishes");
    refused(other.count("own").await, "channel 1: 404")
}

async fn nothing_that_was_read_is_lost(address: SocketAddr) -> Result<()> {
    const COUNT: u32 = 3_000;
    let (mut raw, mut other) = (Raw::guest(address).await?, Raw::guest(address).await?);
    raw.call(1, declare(named("left"))).await?;
    // More messages than a connection buffers, and then part of a message.
    raw.write(&publish(1, "", "left", &[7; 500]).repeat(COUNT as usize)).await?;
    raw.write(&publish(1, "", "left", &[7; 500])[..100]).await?;
    drop(raw);
    wait::until("all messages", STEP_LIMIT, async || {
        let count = other.count("left").await?;
        ensure!(count == COUNT, "{count} are there");
        Ok(())
    })
    .await
}

async fn a_silent_client_gets_heartbeats_and_is_dropped(address: SocketAddr) -> Result<()> {
    let mut raw = Raw::connect(address).await?;
    let start = raw.open("PLAIN", GUEST, connection::TuneOk { heartbeat: 1, ..TUNED }, "/").await?;
    let product = start.server_properties.inner().get("product");
    ensure!(product == Some(&AMQPValue::LongString("Skein".into())), "{start:?}");
    let mut heartbeats = 0;
    while let Some(frame) = raw.frame().await? {
        ensure!(frame == Frame { channel: 0, payload: Payload::Heartbeat }, "{frame:?}");
        heartbeats += 1;
        ensure!(heartbeats < 40, "the client is not dropped");
    }
    ensure!(heartbeats > 0, "the node has sent no heartbeat");
    Ok(())
}

#[tokio::test]
async fn users_log_in_over_tls_and_are_closed_when_they_lose_their_rights() {
    scenario::run_with(&one_node("").secured(), LIMIT, async |scenario| {
        let cluster = &scenario.cluster;
        let (address, security) = (cluster.amqp_address(1)?, cluster.security().context("it is open")?);
        let admin = cluster.admin_client().await?;
        admin.create_namespace("shop", Quota::default()).await?;
        cluster.create_user("ann", "a long password", &[all_in("shop")]).await?;
        let identity = security.client_identity("ann")?;
        let open = async |mechanism: &str, response: &[u8], has_certificate: bool, vhost: &str| {
            let connector = security.connector(has_certificate.then_some(&identity))?;
            let mut raw =
                Raw::over(Box::new(connector.connect(&address.ip().to_string(), address.port()).await?));
            raw.open(mechanism, response, TUNED, vhost).await?;
            anyhow::Ok(raw)
        };
        let (plain, table) =
            (b"\0ann\0a long password", b"\x05LOGINS\0\0\0\x03ann\x08PASSWORDS\0\0\0\x0fa long password");
        refused(
            Raw::guest(address).await.map(drop),
            "channel 0: 403 in 0.0: ACCESS_REFUSED - this node speaks only TLS",
        )?;
        refused(open("PLAIN", GUEST, false, "/").await.map(drop), "channel 0: 403")?;
        refused(open("EXTERNAL", b"ann", false, "shop").await.map(drop), "channel 0: 403")?;
        let elsewhere = "channel 0: 530 in 10.40: NOT_ALLOWED - access to vhost '/' refused for user 'ann'";
        refused(open("PLAIN", plain, false, "/").await.map(drop), elsewhere)?;

        let mut by_table = open("AMQPLAIN", table, false, "shop").await?;
        by_table.call(1, declare(named("orders"))).await?;
        let mut by_certificate = open("EXTERNAL", b"", true, "shop").await?;
        by_certificate.write(&publish(1, "", "orders", &vec![1; 300_000])).await?;
        ensure!(by_certificate.count("orders").await? == 1);
        refused(
            by_certificate.count("no").await,
            "channel 1: 404 in 50.10: NOT_FOUND - no queue 'no' in vhost 'shop'",
        )?;

        let update = |secret: &str| {
            let update = connection::UpdateSecret { new_secret: secret.into(), reason: "test".into() };
            AMQPClass::Connection(connection::AMQPMethod::UpdateSecret(update))
        };
        by_table.call(0, update("a long password")).await?;
        refused(by_table.call(0, update("another")).await, "channel 0: 530 in 10.70")?;
        admin.delete_user("ann").await?;
        refused(by_certificate.answer().await, "channel 0: 320")?;
        ensure!(!cluster.log_text(1)?.contains("a long password"), "the log has the password");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn a_full_disk_blocks_only_publishers_and_loses_nothing() {
    const MARK_BYTES: u64 = 100 << 20;
    let settings = format!("[log]\nsegment_bytes = {}\n[limits]\ndisk_low_bytes = {MARK_BYTES}\n", 16 << 20);
    let setup = Setup { disk: DiskKind::Tmpfs { bytes: 2 * MARK_BYTES }, ..one_node(&settings) };
    scenario::run_with(&setup, LIMIT, async |scenario| {
        let cluster = &scenario.cluster;
        let address = cluster.amqp_address(1)?;
        let (mut publisher, mut other) = (Raw::connect(address).await?, Raw::guest(address).await?);
        other.call(1, declare(named("q"))).await?;
        let filler = cluster.data_dir(1)?.join("filler");
        fallocate(fs::File::create(&filler)?, FallocateFlags::empty(), 0, MARK_BYTES)?;
        wait::until("a low disk", STEP_LIMIT, async || {
            ensure!(!cluster.is_ready(1).await?, "the node is ready");
            Ok(())
        })
        .await?;

        publisher.open("PLAIN", GUEST, connection::TuneOk { heartbeat: 1, ..TUNED }, "/").await?;
        publisher.write(&publish(1, "", "q", b"waits").repeat(2)).await?;
        let notice = publisher.answer().await?;
        ensure!(matches!(notice, AMQPClass::Connection(connection::AMQPMethod::Blocked(_))), "{notice:?}");
        // Stay silent for longer than the heartbeat timeout of a client that is not blocked.
        for _ in 0..8 {
            ensure!(publisher.frame().await?.context("it is dropped")?.payload == Payload::Heartbeat);
        }
        ensure!(
            other.count("q").await? == 0 && cluster.metric(1, "skein_amqp_connections_blocked").await? == 1
        );
        fs::remove_file(filler)?;
        let notice = publisher.answer().await?;
        ensure!(matches!(notice, AMQPClass::Connection(connection::AMQPMethod::Unblocked(_))), "{notice:?}");
        ensure!(publisher.count("q").await? == 2);
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn dev_gives_an_older_directory_an_amqp_port_and_keeps_it() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (config, mut addresses) = (dir.path().join("node-1.toml"), Vec::new());
    for round in 0..2 {
        let (mut command, log) = (Command::new(node_binary()?), dir.path().join(format!("{round}.log")));
        command.args(["dev", "--nodes", "1", "--dir"]).arg(dir.path());
        let dev = Process::start(command, &log)?;
        let test = async {
            let printed = wait::until("the URL", STEP_LIMIT, async || match fs::read_to_string(&log)? {
                printed if printed.contains("kill -9") => Ok(printed),
                printed => bail!("dev has printed {printed:?}"),
            });
            let printed = printed.await?;
            let file: serde_json::Value =
                serde_json::from_slice(&fs::read(dir.path().join("cluster.json"))?)?;
            let address = file["nodes"][0]["amqp"].as_str().context("cluster.json has no address")?;
            ensure!(printed.contains(&format!("amqp://guest:guest@{address}/%2F")), "{printed}");
            Raw::guest(address.parse()?).await?;
            if std::net::TcpListener::bind("[::1]:0").is_ok() {
                Raw::guest(address.replace("127.0.0.1", "[::1]").parse()?).await?;
            }
            let kafka = file["nodes"][0]["kafka"].as_str().context("cluster.json has no Kafka address")?;
            ensure!(printed.contains(&format!("bootstrap.servers={kafka}")), "{printed}");
            let mut connection = kafka::Connection::open(kafka.parse()?, None).await?;
            let brokers = connection.call(1, &kafka::messages::MetadataRequest::default()).await?.brokers;
            ensure!(format!("{}:{}", brokers[0].host, brokers[0].port) == kafka, "{brokers:?}");
            Ok(address.to_owned())
        };
        let address = Box::pin(test).await;
        // Shut down gracefully even after a failure: killing `dev` would leave its node running.
        dev.terminate(STEP_LIMIT).await?;
        addresses.push(address?);
        let (text, line) = (fs::read_to_string(&config)?, format!("amqp = \"{}\"\n", addresses[round]));
        ensure!(text.contains(&line), "the address is not kept: {text}");
        fs::write(&config, text.replace(&line, ""))?;
    }
    Ok(())
}
