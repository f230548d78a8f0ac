//! Tests logins, permissions, quotas, the audit log and the list of connections.

use std::num::NonZeroU64;

use anyhow::{Context as _, Result, ensure};
use skein_amqp1::types::{performatives::Open, sasl::SaslCode};
use skein_client::Quota;
use skein_cluster_tests::{
    amqp1::frames::{self, message, receiver, sender},
    cluster::Cluster,
    jwt::{self, AUDIENCE, Issuer},
    scenario,
    security::all_in,
    wait,
};
use skein_proto::broker::{SetPermissionRequest, access_client::AccessClient};

use super::steps::*;
use crate::{callers::permission, command_line::says};

const PASSWORD: &str = "a long password";
const UNAUTHORIZED: &str = "detach with amqp:unauthorized-access";

#[tokio::test]
async fn users_are_authenticated_limited_listed_and_audited() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let keys = dir.path().join("keys.json");
    let issuer = Issuer::publish(&keys)?;
    scenario::run_with(&one_node(&jwt::section(&keys)).secured(), LIMIT, async |scenario| {
        let (cluster, admin) = (&scenario.cluster, scenario.client().await?);
        admin.create_namespace("shop", Quota::default()).await?;
        cluster.create_user("ann", PASSWORD, &[all_in("shop")]).await?;
        admin.set_jwt_subjects("ann", &["ann"]).await?;
        let tokens = |cluster| only_a_renewed_token_outlives_its_expiry(cluster, &issuer);
        parts!(cluster, logins_are_checked_and_listed, tokens, limits_apply_to_open_links, all_is_audited);
        Ok(())
    })
    .await;
    Ok(())
}

/// Logs in as `ann`, by certificate if there is no secret.
async fn log_in(cluster: &Cluster, secret: Option<&str>, vhost: &str) -> Result<Peer> {
    let (address, security) = (cluster.amqp_address(1)?, cluster.security().context("it is open")?);
    let identity = secret.is_none().then(|| security.client_identity("ann")).transpose()?;
    let connector = security.connector(identity.as_ref())?;
    let mut client = Peer::new(Box::new(connector.connect(&address.ip().to_string(), address.port()).await?));
    let code = match secret {
        Some(secret) => client.log_in("PLAIN", format!("\0ann\0{secret}").as_bytes()).await?,
        None => client.log_in("EXTERNAL", b"").await?,
    };
    ensure!(code == SaslCode::Ok, "SASL code {code:?}");
    client.open(&Open { hostname: Some(format!("vhost:{vhost}")), ..frames::open() }).await?;
    client.begin(&frames::begin()).await?;
    Ok(client)
}

async fn logins_are_checked_and_listed(cluster: &Cluster) -> Result<()> {
    let client = &mut log_in(cluster, Some(PASSWORD), "shop").await?;
    ended(connect(cluster).await, r#"the broker's protocol header is b"AMQP\x02"#)?;
    ended(log_in(cluster, Some("wrong"), "shop").await, "SASL code Auth")?;
    ended(log_in(cluster, None, "/").await, "close with amqp:unauthorized-access")?;
    let (address, security) = (cluster.amqp_address(1)?, cluster.security().context("it is open")?);
    let connector = security.connector(Some(&security.client_identity("no-user")?))?;
    let mut stranger =
        Peer::new(Box::new(connector.connect(&address.ip().to_string(), address.port()).await?));
    ended(stranger.log_in("EXTERNAL", b"").await, "EXTERNAL is not offered")?;
    manage(client, "PUT /queues/orders", map(&[]), "201").await?;
    client.attach(&sender(SENDER, "orders")).await?;
    let from = |user| encode(&[properties(&[(USER, binary(user))]), data("a")]);
    store(client, from("ann")).await?;
    says(cluster, "--json connections --contains skein-tests", true, &["\"amqp1\"", "\"ann\"", "orders"])
        .await?;
    rejects(client, from("bob"), "user_id").await
}

async fn only_a_renewed_token_outlives_its_expiry(cluster: &Cluster, issuer: &Issuer) -> Result<()> {
    // With the nodes' leeway, it is valid for three seconds.
    let (renewed, expiring) = &mut wait::until("logins before the expiry", STEP_LIMIT, async || {
        let short = issuer.sign("ann", AUDIENCE, -7);
        let mut renewed = log_in(cluster, Some(&short), "shop").await?;
        manage(&mut renewed, "PUT /auth/tokens", binary(&issuer.sign("ann", AUDIENCE, 600)), "204").await?;
        Ok((renewed, log_in(cluster, Some(&short), "shop").await?))
    })
    .await?;
    ended(expiring.receive().await, "close with amqp:")?;
    ensure!(count(renewed, "GET /queues/orders").await? == 1);
    let forged = binary(&Issuer::new()?.sign("ann", AUDIENCE, 600));
    ended(manage(renewed, "PUT /auth/tokens", forged, "204").await, "end with amqp:unauthorized-access")
}

async fn limits_apply_to_open_links(cluster: &Cluster) -> Result<()> {
    let (writer, reader) =
        (&mut log_in(cluster, None, "shop").await?, &mut log_in(cluster, None, "shop").await?);
    writer.attach(&sender(SENDER, "orders")).await?;
    reader.attach(&receiver(RECEIVER, "orders")).await?;
    let mut quota = Quota::default();
    quota.stored_bytes = NonZeroU64::new(1);
    cluster.admin_client().await?.update_namespace("shop", quota).await?;
    wait::until("the quota", STEP_LIMIT, async || rejects(writer, message("b"), "quota").await).await?;

    let narrower =
        SetPermissionRequest { user: "ann".into(), permission: permission("shop", [&["other"]; 3]) };
    AccessClient::new(cluster.admin_channel(1)?).set_permission(narrower).await?;
    ended(reader.receive().await, UNAUTHORIZED)?;
    rejects(writer, message("c"), "amqp:unauthorized-access").await?;
    ended(writer.receive().await, UNAUTHORIZED)?;
    ended(writer.attach(&sender(OTHER, "orders")).await, UNAUTHORIZED)?;
    ended(reader.attach(&receiver(OTHER, "orders")).await, UNAUTHORIZED)?;
    ended(count(reader, "DELETE /queues/orders").await, "end with amqp:unauthorized-access")
}

async fn all_is_audited(cluster: &Cluster) -> Result<()> {
    wait::until("the audit log", STEP_LIMIT, async || {
        let log = cluster.log_text(1)?;
        for event in [r#"event="login""#, "DeclareQueue", r#"event="refused""#] {
            let is_it =
                |line: &str| [" audit: ", r#"user="ann""#, event].iter().all(|word| line.contains(word));
            ensure!(log.lines().any(is_it), "no line has {event}");
        }
        ensure!(!log.contains(PASSWORD), "the log has the password");
        Ok(())
    })
    .await
}
