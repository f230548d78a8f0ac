//! The beginning of a connection: SASL, and the exchange of `open`.

use std::time::Duration;

use skein_amqp::{Code, Exception};
use skein_amqp1::{
    PROTOCOL_HEADER, SASL_HEADER,
    frame::{self, Body, FRAME_BYTES_MIN},
    types::{
        performatives::Open,
        primitives::{Symbol, Value},
        sasl::{SaslCode, SaslMechanisms, SaslOutcome},
    },
};
use skein_node_service::OpenConnection;
use tokio::time::{self, Instant};

use super::sessions::{Sessions, encode_close};
use crate::{
    connection::Connection,
    context::{ChannelContext, Client},
    handshake::{
        FIRST_FRAME_BYTES_MAX, Failure, Handshake, LINGER, Login, ONLY_TLS, describe_node, description,
    },
    liveness::Liveness,
};

/// The answer that tells a client to use TLS.
const TLS_HEADER: &[u8; 8] = b"AMQP\x02\x01\x00\x00";

/// The extensions of the protocol that nodes have.
const CAPABILITIES: [&str; 3] = ["LINK_PAIR_V1_0", "ANONYMOUS-RELAY", "DELAYED_DELIVERY"];

/// The shortest idle timeout that a client may ask for.
const IDLE_MS_MIN: u32 = 100;

/// Makes the handshake. `None` if the client has gone, or was refused.
pub(crate) async fn open(mut handshake: Handshake, header: [u8; 8]) -> Option<Box<Connection>> {
    match time::timeout_at(handshake.deadline, run(&mut handshake, header)).await.ok()? {
        Ok((context, admitted, asked)) => {
            let config = &handshake.shared.config;
            // RabbitMQ waits for three times the announced timeout, and blocking clients send no heartbeats.
            let mut liveness =
                Liveness::new(config.heartbeat_s.saturating_add(config.heartbeat_s / 2), Instant::now());
            // Some clients announce their whole timeout instead of half of it, so the node keeps well within it.
            liveness.client_timeout =
                asked.idle_time_out.filter(|ms| *ms > 0).map(|ms| Duration::from_millis(ms.into()) / 2);
            let channel_max = asked.channel_max.0.min(config.channel_max.saturating_sub(1));
            send_open(&handshake, context.service.amqp().node_name(), channel_max);
            let sessions = Box::new(Sessions::new(&handshake.shared, &context, channel_max));
            return Some(Connection::boxed(handshake, context, admitted, liveness, sessions));
        }
        // As with RabbitMQ, no `open` precedes this: its clients would take the connection for established.
        Err(Failure::Refused(exception)) => {
            handshake.report(exception.text());
            handshake.wire.output.append_own(|out| encode_close(out, Some(exception)));
        }
        Err(Failure::Silent | Failure::ClosedByClient) => {}
    }
    // However that ends, the connection is over.
    let _ = time::timeout(LINGER, handshake.linger()).await;
    None
}

async fn run(
    handshake: &mut Handshake,
    header: [u8; 8],
) -> Result<(ChannelContext, OpenConnection, Box<Open>), Failure> {
    handshake.send_header(if handshake.lacks_tls { *TLS_HEADER } else { *SASL_HEADER });
    if handshake.lacks_tls || header != *SASL_HEADER {
        handshake.report(if handshake.lacks_tls {
            ONLY_TLS
        } else {
            "AMQP 1.0 needs SASL; give the client a user"
        });
        return Err(Failure::Silent);
    }
    let login = match log_in(handshake).await {
        Err(Failure::Refused(exception))
            if !matches!(exception.code(), Code::ConnectionForced | Code::NotAllowed) =>
        {
            handshake.report(exception.text());
            send_outcome(handshake, SaslCode::Auth);
            return Err(Failure::Silent);
        }
        // Clients take any other outcome for a wrong password, and never retry. So other refusals follow `open`.
        login => login,
    };
    send_outcome(handshake, SaslCode::Ok);
    let header = handshake.receive_header().await?;
    handshake.send_header(*PROTOCOL_HEADER);
    if header != *PROTOCOL_HEADER {
        return Err(Failure::Silent);
    }
    let Body::Open(open) = next_body(handshake).await? else {
        return Err(Exception::new(Code::UnexpectedFrame, "expected open").into());
    };
    let (login, client) = (login?, describe_client(&open, handshake.shared.config.frame_max)?);
    let vhost = open.hostname.as_deref().and_then(|name| name.strip_prefix("vhost:")).unwrap_or("/");
    let (context, admitted) = handshake.enter(login, client, vhost, Code::AccessRefused).await?;
    if !context.service.amqp().supports_amqp1() {
        let explanation = "AMQP 1.0 is available once the upgrade of all nodes is complete";
        return Err(Exception::new(Code::NotImplemented, explanation).into());
    }
    Ok((context, admitted, open))
}

async fn log_in(handshake: &mut Handshake) -> Result<Login, Failure> {
    let service = handshake.service().await;
    // Clients choose EXTERNAL whenever it is offered, even if they have a password.
    let has_user = |name: &&_| service.as_ref().map_or(true, |service| service.has_user_for(name));
    let names = handshake.mechanisms(handshake.info.client_certificate.as_ref().filter(has_user));
    let sasl_server_mechanisms =
        names.split(' ').filter(|name| *name != "AMQPLAIN").map(Symbol::from).collect();
    handshake
        .wire
        .output
        .append_own(|out| frame::encode_sasl(out, &SaslMechanisms { sasl_server_mechanisms }));
    let Body::SaslInit(init) = next_body(handshake).await? else {
        return Err(Exception::new(Code::UnexpectedFrame, "expected sasl-init").into());
    };
    Ok(handshake
        .log_in(service?, init.mechanism.as_str(), &init.initial_response.unwrap_or_default())
        .await?)
}

async fn next_body(handshake: &mut Handshake) -> Result<Body, Failure> {
    loop {
        match handshake.receive(|wire| wire.next_v1_frame(FIRST_FRAME_BYTES_MAX)).await?.body {
            Body::Heartbeat => {}
            body => return Ok(body),
        }
    }
}

fn describe_client(open: &Open, frame_max: u32) -> Result<Client, Exception> {
    if open.max_frame_size.0 < FRAME_BYTES_MIN || matches!(open.idle_time_out, Some(1..IDLE_MS_MIN)) {
        let explanation =
            format!("max-frame-size must be at least {FRAME_BYTES_MIN}, and idle-time-out {IDLE_MS_MIN} ms");
        return Err(Exception::new(Code::NotAllowed, explanation));
    }
    let text = |name: &str| match open.properties.as_ref()?.get(name)? {
        Value::String(text) => Some(description(text.as_bytes())),
        _ => None,
    };
    Ok(Client {
        product: text("product").unwrap_or_default(),
        name: text("connection_name").unwrap_or_else(|| description(open.container_id.as_bytes())),
        frame_max: open.max_frame_size.0.min(frame_max),
        ..Client::default()
    })
}

fn send_outcome(handshake: &Handshake, code: SaslCode) {
    handshake
        .wire
        .output
        .append_own(|out| frame::encode_sasl(out, &SaslOutcome { code, additional_data: None }));
}

fn send_open(handshake: &Handshake, node: String, channel_max: u16) {
    let config = &handshake.shared.config;
    let texts =
        describe_node(config.amqp1_product(), &config.version).into_iter().chain([("node", node.as_str())]);
    let open = Open {
        properties: Some(texts.map(|(name, text)| (name.into(), text.into())).collect()),
        container_id: node,
        hostname: None,
        max_frame_size: config.frame_max.into(),
        channel_max: channel_max.into(),
        idle_time_out: Some(u32::from(config.heartbeat_s) * 1_000).filter(|ms| *ms > 0),
        outgoing_locales: None,
        incoming_locales: None,
        offered_capabilities: Some(CAPABILITIES.into_iter().map(Symbol::from).collect()),
        desired_capabilities: None,
    };
    handshake.wire.output.append_own(|out| frame::encode(out, 0, &open));
}
