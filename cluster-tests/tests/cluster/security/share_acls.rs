//! Tests that an ACL to read lets a share consumer use its own groups, and none that other protocols depend on.

use anyhow::{Context as _, Result, ensure};
use skein_cluster_tests::{
    cluster::Cluster,
    kafka::{
        self, Connection,
        ResponseError::{self, NonEmptyGroup, TopicAuthorizationFailed, UnknownTopicOrPartition},
        ShareSession,
        messages::{
            AlterShareGroupOffsetsRequest, DeleteGroupsRequest, DeleteShareGroupOffsetsRequest,
            FindCoordinatorRequest, ShareGroupHeartbeatRequest,
            alter_share_group_offsets_request::{
                AlterShareGroupOffsetsRequestPartition, AlterShareGroupOffsetsRequestTopic,
            },
            delete_share_group_offsets_request::DeleteShareGroupOffsetsRequestTopic,
        },
        text, topic,
    },
    security::ADMIN,
    wait,
};
use skein_proto::broker::{
    ConsumeRequest, CreateGroupRequest, GetQueueRequest, QueueSettings, Retention, SetPermissionRequest,
    Subscribe, consume_request,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;

use crate::{
    callers::{ANSWER_LIMIT, Caller, permission, run},
    security::acls::create,
};

const PASSWORD: &str = "a long password";

type Verdict = Option<ResponseError>;

const DENIED: Verdict = Some(TopicAuthorizationFailed);

/// A user of Kafka's protocol, and one of its groups.
#[derive(Clone, Copy)]
struct Reader<'a> {
    cluster: &'a Cluster,
    user: &'a str,
    group: &'a str,
}

#[tokio::test]
async fn an_acl_to_read_reaches_no_messages_of_other_protocols() {
    run(3, async |scenario| {
        let (cluster, admin) = (&scenario.cluster, Caller::admin(&scenario.cluster, "default")?);
        cluster.create_user("ann", PASSWORD, &[]).await?;
        cluster.create_user("bob", PASSWORD, &[permission("default", [&["*"]; 3]).unwrap()]).await?;
        let list = "allow * read queue *, allow * read group *, allow * delete group *";
        ensure!(create(&mut log_in_as_admin(cluster, 1).await?, list).await?.is_empty());
        let log = QueueSettings { retention: Retention::Limits.into(), ..QueueSettings::default() };
        let lettered = QueueSettings { dead_letter_queue: "work".to_owned(), ..log.clone() };
        for (name, settings) in [("work", QueueSettings::default()), ("log", log), ("lettered", lettered)] {
            admin.create_queue(name, settings).await?;
            admin.send(name, "m").await?;
        }
        for (queue, group) in [("work", "default"), ("log", "g")] {
            let (queue, group) = (queue.to_owned(), group.to_owned());
            admin.queues().create_group(CreateGroupRequest { queue, group, ..Default::default() }).await?;
        }
        let ann = Reader { cluster, user: "ann", group: "own" };
        Box::pin(other_groups_are_closed(ann, &admin)).await.context("other groups")?;
        Box::pin(own_groups_are_open(ann, &admin)).await.context("own groups")?;
        Box::pin(a_permission_opens_idle_groups(Reader { user: "bob", ..ann }, &admin))
            .await
            .context("permission")
    })
    .await;
}

async fn other_groups_are_closed(ann: Reader<'_>, admin: &Caller) -> Result<()> {
    let cases = [("work", "own"), ("work", "default"), ("log", "default"), ("log", "g"), ("lettered", "own")];
    for (name, group) in cases {
        let (ann, before) = (Reader { group, ..ann }, groups(admin, name).await?);
        let verdicts = [ann.subscribe(name, 0).await?, ann.reset(name, 1).await?, ann.fetch(name).await?.0];
        ensure!(verdicts == [DENIED; 3], "{name} {group}: {verdicts:?}");
        let mut node = Reader { group: "plain", ..ann }.coordinator().await?;
        ensure!(node.commit("plain", ("", -1), name, &[(0, 1)].into()).await? == 0);
        ensure!(groups(admin, name).await? == before);
    }
    let early = Reader { group: "early", ..ann };
    ensure!(early.subscribe("later", 0).await?.is_none());
    admin
        .create_queue("later", QueueSettings { retention: Retention::Limits.into(), ..Default::default() })
        .await?;
    let create =
        CreateGroupRequest { queue: "later".to_owned(), group: "early".to_owned(), ..Default::default() };
    admin.queues().create_group(create).await?;
    early.coordinator().await?.leader_of("later", 0).await?;
    ensure!([early.subscribe("later", 1).await?, early.fetch("later").await?.0] == [DENIED; 2]);
    // An administrator's reset makes the group known to its coordinator.
    let (ann, root) = (Reader { group: "default", ..ann }, Reader { user: ADMIN, group: "default", ..ann });
    ensure!(root.reset("work", 0).await?.is_none());
    ensure!([ann.delete_offsets("work").await?, ann.delete().await?] == [DENIED; 2]);
    ensure!(groups(admin, "work").await? == [("default".to_owned(), 1)]);
    ensure!(ann.reset(&"x".repeat(30_000), 0).await? == Some(UnknownTopicOrPartition));
    Ok(())
}

async fn own_groups_are_open(ann: Reader<'_>, admin: &Caller) -> Result<()> {
    // Their coordinators are on different nodes.
    for group in ["own", "own.1", "own.2", "own.3"] {
        let ann = Reader { group, ..ann };
        // A group begins with a subscription, or else with a fetch.
        ensure!(
            group != "own"
                || (ann.subscribe("log", 0).await?, ann.subscribe("log", -1).await?) == (None, None)
        );
        ensure!(ann.fetch("log").await? == (None, 0));
        ann.when_idle(async || ann.reset("log", 0).await).await?;
        ensure!(ann.fetch("log").await? == (None, 1));
        match group {
            "own" => ann.when_idle(async || ann.delete().await).await?,
            _ => ann.when_idle(async || ann.delete_offsets("log").await).await?,
        }
    }
    ensure!(groups(admin, "log").await? == [("g".to_owned(), 1)]);
    ensure!(
        create(&mut log_in_as_admin(ann.cluster, 1).await?, "allow ann write queue work").await?.is_empty()
    );
    ensure!(ann.fetch("lettered").await? == (None, 0));
    Ok(())
}

async fn a_permission_opens_idle_groups(bob: Reader<'_>, admin: &Caller) -> Result<()> {
    let (mut node, mut session) = (bob.leader("work").await?, ShareSession::new("default", "m", "work", 1));
    ensure!(session.fetch(&mut node, &[], 1, 5_000).await?.1.len() == 1);
    let permission = permission("default", [&["*"], &["*"], &["log", "g"]]);
    admin.access().set_permission(SetPermissionRequest { user: "bob".to_owned(), permission }).await?;
    let code = session.fetch(&mut node, &[(0, ShareSession::ACCEPT)], 0, 0).await?.0;
    ensure!(code == TopicAuthorizationFailed.code(), "its ACL is left, and that is not enough");

    let bob = Reader { group: "g", ..bob };
    ensure!(bob.reset("log", 0).await?.is_none());
    let (requests, outgoing) = mpsc::unbounded_channel();
    let subscribe = Subscribe { queue: "log".to_owned(), group: "g".to_owned(), ..Subscribe::default() };
    requests.send(ConsumeRequest { request: Some(consume_request::Request::Subscribe(subscribe)) })?;
    let consumer = admin.broker().consume(UnboundedReceiverStream::new(outgoing)).await?;
    let verdicts = [bob.reset("log", 1).await?, bob.delete_offsets("log").await?, bob.delete().await?];
    ensure!(verdicts == [Some(NonEmptyGroup); 3], "{verdicts:?}");
    drop((requests, consumer));
    bob.when_idle(async || bob.reset("log", 1).await).await?;
    ensure!(groups(admin, "log").await? == [("g".to_owned(), 0)]);
    ensure!(groups(admin, "work").await? == [("default".to_owned(), 1)]);
    Ok(())
}

impl Reader<'_> {
    /// Returns how many records a new session acquires.
    async fn fetch(self, name: &str) -> Result<(Verdict, usize)> {
        let mut session = ShareSession::new(self.group, "m", name, 1);
        let (code, records) = session.fetch(&mut self.leader(name).await?, &[], 1, 0).await?;
        Ok((verdict([code]), records.len()))
    }

    /// Joins with the epoch 0, and leaves with -1.
    async fn subscribe(self, name: &str, epoch: i32) -> Result<Verdict> {
        let request = ShareGroupHeartbeatRequest::default().with_group_id(text(self.group).into());
        let request = request.with_member_id(text("m")).with_member_epoch(epoch);
        let request = request.with_subscribed_topic_names((epoch == 0).then(|| vec![topic(name)]));
        Ok(verdict([self.coordinator().await?.call(1, &request).await?.error_code]))
    }

    async fn reset(self, name: &str, offset: i64) -> Result<Verdict> {
        let partitions = vec![AlterShareGroupOffsetsRequestPartition::default().with_start_offset(offset)];
        let named = AlterShareGroupOffsetsRequestTopic::default().with_topic_name(topic(name));
        let request = AlterShareGroupOffsetsRequest::default().with_group_id(text(self.group).into());
        let request = request.with_topics(vec![named.with_partitions(partitions)]);
        let answer = self.coordinator().await?.call(0, &request).await?;
        let partitions = answer.responses.iter().flat_map(|topic| &topic.partitions);
        for message in partitions.clone().filter_map(|partition| partition.error_message.as_ref()) {
            ensure!(message.len() < 1_000, "a refusal quotes a long name");
        }
        Ok(verdict(partitions.map(|partition| partition.error_code).chain([answer.error_code])))
    }

    async fn delete_offsets(self, name: &str) -> Result<Verdict> {
        let topics = vec![DeleteShareGroupOffsetsRequestTopic::default().with_topic_name(topic(name))];
        let request = DeleteShareGroupOffsetsRequest::default().with_group_id(text(self.group).into());
        let answer = self.coordinator().await?.call(0, &request.with_topics(topics)).await?;
        Ok(verdict(answer.responses.iter().map(|topic| topic.error_code).chain([answer.error_code])))
    }

    async fn delete(self) -> Result<Verdict> {
        let request = DeleteGroupsRequest::default().with_groups_names(vec![text(self.group).into()]);
        Ok(verdict([self.coordinator().await?.call(2, &request).await?.results[0].error_code]))
    }

    /// Makes a change as soon as the node has noticed that the group's consumers are gone.
    async fn when_idle(self, change: impl AsyncFn() -> Result<Verdict>) -> Result<()> {
        wait::until(self.group, ANSWER_LIMIT, async || {
            change().await?.map_or(Ok(()), |error| Err(error.into()))
        })
        .await
    }

    async fn leader(self, name: &str) -> Result<Connection> {
        self.log_in(self.log_in(1).await?.leader_of(name, 0).await?).await
    }

    async fn coordinator(self) -> Result<Connection> {
        self.log_in(coordinator(self.cluster, self.group).await?).await
    }

    async fn log_in(self, node_id: u64) -> Result<Connection> {
        let password = if self.user == ADMIN {
            self.cluster.security().context("the cluster is not secure")?.admin_password()
        } else {
            PASSWORD
        };
        let mut node = kafka::connect(self.cluster, node_id).await?;
        node.log_in(self.user, password).await.map(|()| node)
    }
}

pub(crate) async fn log_in_as_admin(cluster: &Cluster, node_id: u64) -> Result<Connection> {
    Reader { cluster, user: ADMIN, group: "" }.log_in(node_id).await
}

/// Returns the id of the node that coordinates a group.
pub(crate) async fn coordinator(cluster: &Cluster, group: &str) -> Result<u64> {
    let (mut node, request) =
        (log_in_as_admin(cluster, 1).await?, FindCoordinatorRequest::default().with_key(text(group)));
    wait::until("a coordinator", ANSWER_LIMIT, async || {
        Ok(node.call(3, &request).await?.node_id.0.try_into()?)
    })
    .await
}

/// Returns the native groups of a queue, each with the number of messages that it has not acked.
async fn groups(admin: &Caller, name: &str) -> Result<Vec<(String, u64)>> {
    let queue = admin.queues().get_queue(GetQueueRequest { name: name.to_owned() }).await?.into_inner().queue;
    let groups = queue.and_then(|queue| queue.counts).context("no counts")?.groups;
    Ok(groups.into_iter().map(|group| (group.name, group.unacked_messages)).collect())
}

fn verdict(codes: impl IntoIterator<Item = i16>) -> Verdict {
    codes.into_iter().find_map(ResponseError::try_from_code)
}
