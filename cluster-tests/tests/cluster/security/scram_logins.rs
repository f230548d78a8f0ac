//! Tests what SCRAM reveals to a client that has not logged in, and that wrong passwords lock no other client out.

use anyhow::{Context as _, Result, ensure};
use skein_cluster_tests::{
    cluster::{Cluster, Setup},
    fixture, kafka,
    security::{ADMIN, all_in},
};
use skein_proto::names::DEFAULT_NAMESPACE;

const WRONG: &str = "the user name or the password is wrong";

/// Returns `s=SALT,i=ITERATIONS` of a user, for each mechanism.
async fn salts(cluster: &Cluster, node_id: u64, user: &str) -> Result<Vec<String>> {
    let mut salts = Vec::new();
    for mechanism in ["SCRAM-SHA-256", "SCRAM-SHA-512"] {
        let challenge = kafka::connect(cluster, node_id).await?.scram_challenge(mechanism, user).await?;
        salts.push(challenge.split_once(',').context("it has no salt")?.1.to_owned());
    }
    Ok(salts)
}

#[tokio::test]
async fn an_unknown_users_salt_is_the_same_on_all_nodes_after_new_passwords_and_restarts() -> Result<()> {
    let mut cluster = Cluster::start_with(&Setup { shards: 1, ..Setup::patient() }.secured()).await?;
    let (made_up, real) = (salts(&cluster, 1, "nobody").await?, salts(&cluster, 1, ADMIN).await?);
    for (made_up, real) in made_up.iter().zip(&real) {
        ensure!(made_up.len() == real.len() && made_up.ends_with("==,i=100000"), "{made_up} beside {real}");
    }
    // This user sorts first by name.
    cluster.create_user("aaron", "first", &[]).await?;
    cluster.admin_client().await?.set_password("aaron", Some("second")).await?;
    cluster.terminate(3).await?;
    cluster.heal().await?;
    for node_id in cluster.node_ids() {
        ensure!(salts(&cluster, node_id, "nobody").await? == made_up, "node {node_id} has other salts");
    }
    Ok(())
}

#[tokio::test]
async fn below_level_7_an_unknown_users_salt_comes_from_no_password_either() -> Result<()> {
    let mut cluster = fixture::open_held(&fixture::directory().join("level-6")).await?;
    let made_up = salts(&cluster, 1, "nobody").await?;
    cluster.admin_client().await?.set_password("billing", Some("another")).await?;
    cluster.kill(1)?;
    cluster.heal().await?;
    ensure!(salts(&cluster, 1, "nobody").await? == made_up);
    Ok(())
}

#[tokio::test]
async fn stale_and_mistaken_clients_lock_nobody_out_and_guesses_are_throttled() -> Result<()> {
    let mut cluster = Cluster::start_with(&Setup { node_count: 1, shards: 1, ..Setup::secure() }).await?;
    cluster.create_user("ann", "old", &[all_in(DEFAULT_NAMESPACE)]).await?;
    cluster.admin_client().await?.set_password("ann", Some("new")).await?;
    cluster.kill(1)?;
    cluster.heal().await?;
    let log_in = async |client_id: &str, password: &str| {
        let mut connection = kafka::connect(&cluster, 1).await?.with_client_id(client_id);
        connection.log_in_by_scram("ann", password).await
    };
    for _ in 0..8 {
        let refusal = log_in("app", "old").await.err().context("the old password was accepted")?;
        ensure!(refusal.to_string() == WRONG, "{refusal:#}");
    }
    log_in("app", "new").await.context("beside a stale client")?;

    // A throttled client is disconnected without an answer.
    let mut guess_count = 0;
    while log_in("mistaken", &format!("guess {guess_count}"))
        .await
        .is_err_and(|error| error.to_string() == WRONG)
    {
        guess_count += 1;
        ensure!(guess_count <= 10, "guesses are not throttled");
    }
    ensure!(guess_count >= 5, "throttled after {guess_count} guesses");
    log_in("app", "new").await.context("beside a mistaken client")?;
    kafka::connect(&cluster, 1).await?.log_in("ann", "new").await.context("with PLAIN")
}
