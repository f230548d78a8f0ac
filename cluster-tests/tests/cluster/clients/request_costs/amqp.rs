//! Tests the cost of AMQP's methods. The methods and their fields are discovered by probing the codec.

use anyhow::{Context as _, Result, ensure};
use bytes::{BufMut as _, Bytes, BytesMut};
use skein_amqp::{
    AMQPClass, FRAME_BYTES_MAX, Framing, PROTOCOL_HEADER, encode,
    protocol::{basic, channel, connection, parse_class},
    types::FieldTable,
};
use skein_cluster_tests::cluster::Cluster;
use skein_proto::limits::LARGE_BODY_BYTES_MAX;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use super::{Case, KNOWN, PASSWORD};

/// The space left in a frame after the longest strings.
const TABLE_BYTES: usize = FRAME_BYTES_MAX as usize - 1_100;

pub(super) fn cases() -> Result<Vec<Case>> {
    let mut cases = Vec::new();
    for (class, method) in (0..=100_u16).flat_map(|class| (0..=130_u16).map(move |method| (class, method))) {
        let zeros = [&class.to_be_bytes()[..], &method.to_be_bytes(), &[0; 64]].concat();
        let Ok((rest, _)) = parse_class(&zeros[..]) else { continue };
        let empty = &zeros[..zeros.len() - rest.len()];
        for (kind, name) in [("known", KNOWN.to_owned()), ("longest", "x".repeat(255))] {
            for (content, table) in [("many entries", table(0)), ("one long entry", table(TABLE_BYTES - 20))]
            {
                let payload = filled(empty, &name, &table);
                let body = Box::new(move || frames((class, method), &payload, &table));
                let name = format!("method {class}.{method} with {kind} names and {content}");
                cases.push(Case { name, target: String::new(), body });
            }
        }
    }
    ensure!(cases.len() > 4 * 50, "only {} methods were found", cases.len() / 4);
    Ok(cases)
}

/// Returns a table with as many texts of this length as fit.
fn table(text_bytes: usize) -> Vec<u8> {
    let mut entries = Vec::new();
    for key in 0..TABLE_BYTES / (text_bytes + 10) {
        entries.extend(format!("\x04{key:04x}S").bytes());
        entries.put_u32(text_bytes as u32);
        entries.put_bytes(b'x', text_bytes);
    }
    [&(entries.len() as u32).to_be_bytes()[..], &entries].concat()
}

/// Puts a name into each string of a method that has only zeros, and a table into its last table.
fn filled(empty: &[u8], name: &str, table: &[u8]) -> Vec<u8> {
    let (mut payload, name) = (empty.to_vec(), [&[name.len() as u8], name.as_bytes()].concat());
    let replaced = |payload: &[u8], at: usize, bytes: usize, with: &[u8]| {
        let changed = [&payload[..at], with, payload.get(at + bytes..)?].concat();
        parse_class(&changed[..]).is_ok_and(|(rest, _)| rest.is_empty()).then_some(changed)
    };
    // Work from the end, so that earlier positions stay valid.
    let mut has_table = false;
    for at in (4..empty.len()).rev() {
        let is_zero = payload.get(at..at + 4) == Some(&[0; 4]);
        if let Some(changed) = replaced(&payload, at, 4, table).filter(|_| is_zero && !has_table) {
            (payload, has_table) = (changed, true);
        } else if let Some(changed) = replaced(&payload, at, 1, &name) {
            payload = changed;
        }
    }
    payload
}

/// Returns the frame of a method, and after a publish the largest message with this table as its headers.
fn frames(method: (u16, u16), payload: &[u8], table: &[u8]) -> Bytes {
    let mut out = BytesMut::new();
    out.put_u8(1);
    out.put_u16((method.0 != connection::CLASS_ID).into());
    out.put_u32(payload.len() as u32);
    out.put_slice(payload);
    out.put_u8(0xce);
    if method == (basic::CLASS_ID, basic::Publish::METHOD_ID) {
        let (framing, properties) =
            (Framing { channel: 1, frame_max: FRAME_BYTES_MAX }, [&[0x20, 0], table].concat());
        encode::content(&mut out, framing, &properties, &vec![0; LARGE_BODY_BYTES_MAX]);
    }
    out.freeze()
}

pub(super) async fn send(cluster: &Cluster, _: &Case, frames: Bytes, user: &'static str) -> Result<usize> {
    use connection::AMQPMethod as Method;

    let mut stream = TcpStream::connect(cluster.amqp_address(1)?).await?;
    stream.set_nodelay(true)?;
    let (mechanism, response, locale) =
        ("PLAIN".into(), format!("\0{user}\0{PASSWORD}").into(), "en_US".into());
    let login = connection::StartOk { client_properties: FieldTable::default(), mechanism, response, locale };
    let tuned = connection::TuneOk { channel_max: 1, frame_max: FRAME_BYTES_MAX, heartbeat: 0 };
    let open = connection::Open { virtual_host: "/".into() };
    call(&mut stream, PROTOCOL_HEADER).await?;
    call(&mut stream, &encoded(Method::StartOk(login))).await?;
    call(&mut stream, &[encoded(Method::TuneOk(tuned)), encoded(Method::Open(open))].concat()).await?;
    let mut out = BytesMut::new();
    encode::method(&mut out, 1, &AMQPClass::Channel(channel::AMQPMethod::Open(channel::Open {})));
    let opened = call(&mut stream, &out).await?;
    ensure!(opened.starts_with(&channel::CLASS_ID.to_be_bytes()), "no channel is opened: {opened:?}");

    // The node may disconnect at any point, or send its own close and wait for the reply.
    let close = encoded(Method::Close(connection::Close::default()));
    let all = [&frames[..], &close, &encoded(Method::CloseOk(connection::CloseOk {}))].concat();
    let (mut answer_bytes, _) = (0, stream.write_all(&all).await);
    while let Ok(answer) = call(&mut stream, b"").await {
        answer_bytes += answer.len();
        if answer.starts_with(&connection::CLASS_ID.to_be_bytes()) {
            break;
        }
    }
    Ok(answer_bytes)
}

fn encoded(method: connection::AMQPMethod) -> Vec<u8> {
    let mut out = BytesMut::new();
    encode::method(&mut out, 0, &AMQPClass::Connection(method));
    out.to_vec()
}

/// Sends bytes, and returns the payload of the next frame.
async fn call(stream: &mut TcpStream, bytes: &[u8]) -> Result<Vec<u8>> {
    stream.write_all(bytes).await?;
    stream.read_exact(&mut [0; 3]).await.context("the node has hung up")?;
    let mut payload = vec![0; stream.read_u32().await? as usize + 1];
    stream.read_exact(&mut payload).await?;
    Ok(payload)
}
