//! Tests redrives under permissions, in namespaces and under quotas, of dead letters with forged headers.

use std::{num::NonZeroU64, time::Duration};

use anyhow::{Result, ensure};
use skein_client::{Client, NewUser, Permission, QueueSettings, Quota, Reason, RedriveError, RedriveOptions};
use skein_cluster_tests::{by_hand::stored_bodies, cluster::Cluster, security::ADMIN, wait};
use tokio::time::Instant;

use super::{SOON, create_with_groups, drain, letter, redrive, reject};
use crate::callers;

const PASSWORD: &str = "two geese and a swan";

#[tokio::test]
async fn forged_headers_gain_nothing_and_the_guard_sees_every_target() {
    callers::run(3, async |scenario| {
        let (cluster, root) = (&scenario.cluster, scenario.client().await?);
        root.create_namespace("shop", Quota::default()).await?;
        let password = cluster.security().map_or("", |security| security.admin_password());
        let admin = in_shop(cluster, ADMIN, password).await?;
        let dead = create_with_groups(&admin, "pay", QueueSettings::default()).await?;
        for queue in ["mine", "secret"] {
            admin.create_queue(queue, QueueSettings::default()).await?;
        }
        root.create_user(NewUser::new("ann").password(PASSWORD)).await?;
        root.set_permission(
            "ann",
            Permission::new("shop").publish(["pay", "mine"]).consume(["mine", "pay.dead"]),
        )
        .await?;
        let ann = in_shop(cluster, "ann", PASSWORD).await?;

        // A publisher's headers select no group, and the node's replace them.
        ann.send("pay", vec![letter("real", "secret", "charge")]).await?;
        ensure!(drain(&admin, "pay", "charge").await? == ["real"]);
        reject(&admin, "pay", "receipt", 1).await?;
        ensure!(redrive(&ann, &dead, RedriveOptions::new()).await? == (1, 0));
        ann.send("mine", vec![letter("forged", "pay", "charge"), letter("denied", "secret", "g")]).await?;
        let refused = ann.redrive("mine", RedriveOptions::new(), drop).await;
        let is_denied = matches!(&refused, Err(RedriveError::NotMoved { offset, to, error })
            if offset.get() == 1 && to == "secret" && error.reason() == Reason::AccessDenied);
        ensure!(is_denied && stored_bodies(&admin, "secret").await?.is_empty(), "{refused:?}");
        ensure!(drain(&admin, "pay", "charge").await? == ["forged"]);
        ensure!(drain(&admin, "pay", "receipt").await? == ["real", "forged"]);

        root.create_queue("outside", QueueSettings::default()).await?;
        root.send(
            "outside",
            vec![letter("smuggled", "\u{1f}shop\u{1f}secret", "g"), letter("far", "secret", "g")],
        )
        .await?;
        ensure!(root.redrive("outside", RedriveOptions::new(), drop).await?.gone_count == 2);
        wait::until("the audit log", SOON, async || {
            let logs: Vec<_> =
                cluster.node_ids().into_iter().map(|node| cluster.log_text(node)).collect::<Result<_>>()?;
            let lines: Vec<_> =
                logs.iter().flat_map(|log| log.lines()).filter(|line| line.contains("Redrive")).collect();
            let has =
                |words: [&str; 3]| lines.iter().any(|line| words.iter().all(|word| line.contains(word)));
            ensure!(has(["change", "ann", "pay.dead"]) && has(["refused", "ann", "secret"]), "{lines:?}");
            Ok(())
        })
        .await?;
        Box::pin(the_publish_rate_applies(&root, &admin)).await
    })
    .await;
}

async fn the_publish_rate_applies(root: &Client, shop: &Client) -> Result<()> {
    shop.send("pay.dead", vec![letter("paced", "pay", "charge"); 40]).await?;
    let mut quota = Quota::default();
    quota.publish_messages_per_s = NonZeroU64::new(10);
    root.update_namespace("shop", quota).await?;
    let began = Instant::now();
    ensure!(redrive(shop, "pay.dead", RedriveOptions::new()).await? == (40, 0));
    ensure!(began.elapsed() >= Duration::from_secs(1), "40 messages took {:?}", began.elapsed());
    Ok(())
}

async fn in_shop(cluster: &Cluster, user: &str, password: &str) -> Result<Client> {
    Ok(cluster.client_builder().password(user, password).namespace("shop").connect().await?)
}
