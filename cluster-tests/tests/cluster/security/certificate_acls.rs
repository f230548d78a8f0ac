//! Tests the ACLs that name a client certificate by its distinguished name.

use anyhow::{Context as _, Result, ensure};
use skein_cluster_tests::{
    cluster::Cluster,
    kafka::{self, Connection, ResponseError},
    pki::Identity,
    wait,
};
use skein_proto::broker::{
    Acl, ChangeAclsRequest, DeleteUserRequest, ListKafkaGroupsRequest, QueueSettings, Reason, Role,
    acls_client::AclsClient, kafka_groups_client::KafkaGroupsClient,
};

use crate::{
    callers::{ANSWER_LIMIT, Caller, failure, permission, reason, refused, run},
    security::{
        acls::{acls, create},
        share_acls::{coordinator, log_in_as_admin},
    },
};

const BILLING: &str = "CN=billing,OU=pay,O=Shop";

#[tokio::test]
async fn an_acl_for_a_distinguished_name_applies_to_that_certificate_alone() {
    run(3, async |scenario| {
        let cluster = &scenario.cluster;
        let admin = Caller::admin(cluster, "default")?;
        for name in ["open", "secret", "other"] {
            admin.create_queue(name, QueueSettings::default()).await?;
        }
        Box::pin(what_cannot_match_is_refused(cluster, &admin)).await?;
        Box::pin(grants_need_no_user(cluster, &admin)).await?;
        Box::pin(denials_hold_everywhere(cluster, &admin)).await
    })
    .await;
}

async fn what_cannot_match_is_refused(cluster: &Cluster, admin: &Caller) -> Result<()> {
    let users = [
        "/O=Shop/CN=billing",
        "CN=billing,pay",
        "OU=pay,O=Shop",
        "CN=a,CN=b",
        "CN=*,O=Shop",
        "bill*",
        "subject=CN=billing",
        "commonName=billing,O=Shop",
    ];
    let hosts = ["0.0.0.0", "::", "224.0.0.1"].map(|host| format!("deny ann write queue open {host}"));
    let mut node = log_in_as_admin(cluster, 1).await?;
    for line in users.map(|user| format!("deny {user} write queue open")).into_iter().chain(hosts) {
        refused(change(admin, acls(&line), Vec::new()).await, Reason::InvalidSetting)?;
        let errors = create(&mut node, &format!("{line}, deny x=y write queue open")).await?;
        ensure!(errors == [ResponseError::InvalidRequest], "{line}: {errors:?}");
    }
    admin.create_namespace("shop").await?;
    let grant = acls(&format!("allow {BILLING} write queue open"));
    refused(change(&admin.within("shop"), grant, Vec::new()).await, Reason::InvalidSetting).map(drop)
}

async fn grants_need_no_user(cluster: &Cluster, admin: &Caller) -> Result<()> {
    let (pay, test) = (identity(cluster, "pay")?, identity(cluster, "test")?);
    let shared = acls("allow * write queue other, allow billing write queue secret");
    let own = spelled("cn=billing, ou=pay, o=Shop", "allow @ write queue open");
    change(admin, [shared, own.clone()].concat(), Vec::new()).await?;
    let denied = ResponseError::TopicAuthorizationFailed.code();
    for (topic, code) in [("open", 0), ("other", 0), ("secret", denied)] {
        ensure!(produce(cluster, &pay, topic).await? == code, "{topic}");
    }
    ensure!(produce(cluster, &test, "other").await.is_err(), "it has no ACL of its own");
    refused(native(cluster, 1, &pay)?.send("open", "m").await, Reason::CredentialsInvalid)?;
    let mut open = connect(cluster, 1, &pay).await?;
    ensure!(open.create_topic("new", 1, &[]).await?.error_code == denied);
    ensure!(
        create(&mut open, "allow * all queue *, allow a* all queue *").await?
            == [ResponseError::ClusterAuthorizationFailed; 2]
    );
    ensure!(cluster.log_text(1)?.lines().any(|line| line.contains("\"login\"") && line.contains(BILLING)));

    change(admin, Vec::new(), own.clone()).await?;
    ensure!(tokio::time::timeout(ANSWER_LIMIT, open.receive_frame()).await?.is_err());
    ensure!(produce(cluster, &pay, "other").await.is_err());

    change(admin, own, Vec::new()).await?;
    admin.create_user("billing", Role::None, None).await?;
    ensure!(produce(cluster, &pay, "open").await? == 0 && produce(cluster, &test, "open").await? == denied);
    admin.access().delete_user(DeleteUserRequest { name: "billing".to_owned() }).await?;
    ensure!(produce(cluster, &pay, "open").await.is_err(), "deleting its user revokes a certificate");
    Ok(())
}

async fn denials_hold_everywhere(cluster: &Cluster, admin: &Caller) -> Result<()> {
    let (pay, test) = (identity(cluster, "pay")?, identity(cluster, "test")?);
    admin.create_user("billing", Role::None, permission("default", [&["*"]; 3])).await?;
    let mut node = log_in_as_admin(cluster, coordinator(cluster, "hidden").await?).await?;
    wait::until("a commit", ANSWER_LIMIT, async || {
        ensure!(node.commit("hidden", ("", -1), "open", &[(0, 0)].into()).await? == 0);
        Ok(())
    })
    .await?;
    let consumer = native(cluster, 2, &pay)?.consume("secret").await?;
    let denials = spelled(BILLING, "deny @ all queue secret, deny @ describe group hidden");
    change(admin, denials, Vec::new()).await?;
    ensure!(reason(&failure(consumer).await?) == Some(Reason::AccessDenied));
    ensure!(produce(cluster, &pay, "secret").await? == ResponseError::TopicAuthorizationFailed.code());
    ensure!(produce(cluster, &test, "secret").await? == 0);
    for node_id in cluster.node_ids() {
        let (pay, test) = (native(cluster, node_id, &pay)?, native(cluster, node_id, &test)?);
        refused(pay.send("secret", "m").await, Reason::AccessDenied)?;
        pay.send("open", "m").await?;
        test.send("secret", "m").await?;
        // The coordinator filters this listing, so two of the nodes forward it.
        for (caller, count) in [(pay, 0), (test, 1)] {
            let mut groups = KafkaGroupsClient::new(caller.service());
            let listed = groups.list_kafka_groups(ListKafkaGroupsRequest::default()).await?;
            ensure!(listed.get_ref().groups.len() == count, "node {node_id}: {listed:?}");
        }
    }
    Ok(())
}

fn spelled(user: &str, list: &str) -> Vec<Acl> {
    acls(list).into_iter().map(|acl| Acl { user: user.to_owned(), ..acl }).collect()
}

async fn change(admin: &Caller, add: Vec<Acl>, remove: Vec<Acl>) -> Result<(), tonic::Status> {
    AclsClient::new(admin.service()).change_acls(ChangeAclsRequest { add, remove }).await.map(drop)
}

fn identity(cluster: &Cluster, unit: &str) -> Result<Identity> {
    cluster.security().context("the cluster is not secure")?.authority().issue_in_unit("billing", unit)
}

fn native(cluster: &Cluster, node_id: u64, identity: &Identity) -> Result<Caller> {
    Ok(Caller {
        channel: cluster.channel_with(node_id, Some(identity))?,
        authorization: None,
        namespace: "default",
    })
}

async fn connect(cluster: &Cluster, node_id: u64, identity: &Identity) -> Result<Connection> {
    let connector = cluster.security().context("the cluster is not secure")?.connector(Some(identity))?;
    Connection::open(cluster.kafka_address(node_id)?, Some(&connector)).await
}

async fn produce(cluster: &Cluster, identity: &Identity, topic: &str) -> Result<i16> {
    let leader = log_in_as_admin(cluster, 1).await?.leader_of(topic, 0).await?;
    let batch = kafka::batch(&[kafka::record(None, Some(b"m"))], None)?;
    Ok(connect(cluster, leader, identity).await?.produce(topic, 0, batch).await?.error_code)
}
