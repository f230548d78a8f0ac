//! The steps that the tests of AMQP 1.0 share.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use skein_amqp1::{
    address,
    frame::Outcome,
    serde_amqp::{self, Value, described::Described, descriptor::Descriptor},
    types::{definitions::SenderSettleMode, messaging::Source, performatives::Attach},
};
use skein_client::connector::Stream;
use skein_cluster_tests::{
    amqp1::{Client, Delivery, frames},
    cluster::{Cluster, Setup},
};
use tokio::{net::TcpStream, time};

pub(crate) type Peer = Client<Box<dyn Stream>>;

pub(super) const LIMIT: Duration = Duration::from_secs(90);
pub(super) const STEP_LIMIT: Duration = Duration::from_secs(30);

/// The handles of links.
pub(super) const SENDER: u32 = 0;
pub(super) const RECEIVER: u32 = 1;
pub(super) const OTHER: u32 = 2;
const REQUESTS: u32 = 8;
const RESPONSES: u32 = 9;

/// The descriptors of sections.
pub(crate) const ANNOTATIONS: u8 = 0x72;
pub(super) const PROPERTIES: u8 = 0x73;
pub(super) const APPLICATION: u8 = 0x74;
pub(super) const VALUE: u8 = 0x77;

/// The positions of properties.
pub(super) const ID: usize = 0;
pub(super) const USER: usize = 1;
pub(super) const TO: usize = 2;
pub(super) const SUBJECT: usize = 3;
pub(super) const REPLY_TO: usize = 4;

/// No conversion preserves this message: it has a symbolic descriptor, a wide size, two data sections and a footer.
pub(crate) const UNUSUAL: &[u8] = b"\0\xa3\x14amqp:properties:list\xc0\x03\x01\x53\x07\
    \0\x53\x75\xb0\0\0\0\x01a\0\x53\x75\xa0\x01b\0\x53\x78\xc1\x05\x02\xa3\x01f\x41";

/// Runs parts of a test on one cluster, in turn, and names the one that fails.
macro_rules! parts {
    ($cluster:expr, $($part:ident),+ $(,)?) => {
        $($crate::amqp1::steps::part(stringify!($part), Box::pin($part($cluster))).await?;)+
    };
}
pub(super) use parts;

pub(super) async fn part(name: &'static str, part: impl Future<Output = Result<()>>) -> Result<()> {
    time::timeout(STEP_LIMIT, part).await.context(name)?.context(name)
}

pub(super) fn one_node(settings: &str) -> Setup {
    Setup {
        node_count: 1,
        shards: 1,
        settings: settings.to_owned(),
        variables: Vec::new(),
        ..Setup::default()
    }
}

pub(super) async fn socket(cluster: &Cluster) -> Result<Box<dyn Stream>> {
    let socket = TcpStream::connect(cluster.amqp_address(1)?).await?;
    socket.set_nodelay(true)?;
    Ok(Box::new(socket))
}

pub(super) async fn connect(cluster: &Cluster) -> Result<Peer> {
    Client::guest(socket(cluster).await?, &frames::open(), &frames::begin()).await
}

/// Connects with a [`SENDER`].
pub(crate) async fn sending(cluster: &Cluster, address: &str) -> Result<Peer> {
    let mut client = connect(cluster).await?;
    client.attach(&frames::sender(SENDER, address)).await?;
    Ok(client)
}

/// Connects with a [`RECEIVER`].
pub(crate) async fn receiving(cluster: &Cluster, address: &str) -> Result<Peer> {
    let mut client = connect(cluster).await?;
    client.attach(&frames::receiver(RECEIVER, address)).await?;
    Ok(client)
}

/// Declares a queue, and attaches a [`SENDER`] and a [`RECEIVER`] to it.
pub(crate) async fn linked(cluster: &Cluster, queue: &str, arguments: &[(&str, Value)]) -> Result<Peer> {
    let (mut client, address) = (connect(cluster).await?, address::of_queue(queue));
    manage(&mut client, &format!("PUT {address}"), map(&[("arguments", map(arguments))]), "201").await?;
    client.attach(&frames::sender(SENDER, &address)).await?;
    client.attach(&frames::receiver(RECEIVER, &address)).await?;
    Ok(client)
}

/// Makes a request such as `GET /queues/q`, which must be answered with `status`.
pub(super) async fn manage(client: &mut Peer, call: &str, body: Value, status: &str) -> Result<Delivery> {
    if !client.session.links.contains_key(&REQUESTS) {
        for link in [frames::sender(REQUESTS, "/management"), frames::receiver(RESPONSES, "/management")] {
            let properties = Some([("paired".into(), true.into())].into_iter().collect());
            client.attach(&Attach { name: "pair".into(), properties, ..settled(link) }).await?;
        }
    }
    let (method, path) = call.split_once(' ').context("no method")?;
    let head = properties(&[
        (ID, call.into()),
        (TO, path.into()),
        (SUBJECT, method.into()),
        (REPLY_TO, "$me".into()),
    ]);
    client.credit(RESPONSES, 1);
    client.send(REQUESTS, encode(&[head, (VALUE, body)]));
    let response = client.receive().await?;
    let answer = [SUBJECT, REPLY_TO + 1].map(|position| property(&response, position));
    ensure!(answer == [Some(status), Some(call)], "{call}: {response:?}");
    Ok(response)
}

/// Makes a request whose answer has a number of messages.
pub(super) async fn count(client: &mut Peer, call: &str) -> Result<u64> {
    let response = manage(client, call, Value::Null, "200").await?;
    response.section(VALUE).and_then(|body| body.get("message_count")?.unsigned()).context("no count")
}

pub(crate) async fn store(client: &mut Peer, message: Bytes) -> Result<()> {
    let outcome = client.publish(SENDER, message).await?;
    ensure!(outcome == Outcome::Accepted, "{outcome:?}");
    Ok(())
}

/// Stores one message for each letter.
pub(super) async fn fill(client: &mut Peer, letters: &str) -> Result<()> {
    for letter in letters.bytes() {
        store(client, frames::message([letter])).await?;
    }
    Ok(())
}

pub(crate) async fn take(client: &mut Peer) -> Result<Delivery> {
    client.credit(RECEIVER, 1);
    client.receive().await
}

/// Drains the receiver, and accepts its messages, whose joined bodies must be `expected`.
pub(super) async fn drains(client: &mut Peer, credit: u32, expected: &str) -> Result<()> {
    let mut bodies = String::new();
    for delivery in client.drain(RECEIVER, credit).await? {
        bodies += str::from_utf8(delivery.body()?)?;
        client.accept(delivery.id);
    }
    ensure!(bodies == expected, "expected {expected:?}, got {bodies:?}");
    Ok(client.flush().await?)
}

/// Checks for an error such as `detach with amqp:not-found`.
pub(super) fn ended<T>(result: Result<T>, expected: &str) -> Result<()> {
    let error = result.err().with_context(|| format!("no {expected}"))?;
    ensure!(error.to_string().starts_with(expected), "expected {expected}, got {error:#}");
    Ok(())
}

pub(super) async fn rejects(client: &mut Peer, message: Bytes, expected: &str) -> Result<()> {
    let outcome = client.publish(SENDER, message).await?;
    ensure!(
        matches!(&outcome, Outcome::Rejected(why) if why.contains(expected)),
        "not {expected}: {outcome:?}"
    );
    Ok(())
}

pub(super) fn settled(link: Attach) -> Attach {
    Attach { snd_settle_mode: SenderSettleMode::Settled, ..link }
}

pub(super) fn receiver_of(source: Source) -> Attach {
    Attach { source: Some(Box::new(source)), ..frames::receiver(RECEIVER, "") }
}

pub(super) fn filtered(queue: &str, filters: &[(&str, Value)]) -> Attach {
    let entries = filters.iter().cloned().map(|(name, value)| {
        (
            name.into(),
            Value::Described(Box::new(Described { descriptor: Descriptor::Name(name.into()), value })),
        )
    });
    receiver_of(Source { filter: Some(entries.collect()), ..Source::from(queue) })
}

pub(crate) fn encode(sections: &[(u8, Value)]) -> Bytes {
    let encode = |value| serde_amqp::to_vec(value).expect("it is small");
    sections.iter().flat_map(|(code, value)| [0, 0x53, *code].into_iter().chain(encode(value))).collect()
}

pub(crate) fn data(body: &str) -> (u8, Value) {
    (0x75, binary(body))
}

pub(super) fn binary(text: &str) -> Value {
    Value::Binary(text.as_bytes().to_vec().into())
}

pub(super) fn properties(given: &[(usize, Value)]) -> (u8, Value) {
    let mut fields = vec![Value::Null; REPLY_TO + 1];
    given.iter().for_each(|(position, value)| fields[*position] = value.clone());
    (PROPERTIES, Value::List(fields))
}

pub(super) fn map(entries: &[(&str, Value)]) -> Value {
    Value::Map(entries.iter().cloned().map(|(key, value)| (key.into(), value)).collect())
}

pub(crate) fn symbol_map(key: &str, value: &str) -> Value {
    Value::Map([(Value::Symbol(key.into()), value.into())].into_iter().collect())
}

pub(super) fn property(delivery: &Delivery, position: usize) -> Option<&str> {
    delivery.section(PROPERTIES)?.list()?.nth(position)?.text()
}

pub(super) fn entry<'a>(delivery: &'a Delivery, section: u8, key: &str) -> Option<&'a str> {
    delivery.section(section)?.get(key)?.text()
}
