//! Tests `Transactions/Commit` as plain gRPC and HTTP clients call it.

use anyhow::{Context as _, Result, ensure};
use futures::{TryStreamExt as _, future};
use serde_json::json;
use skein_cluster_tests::{
    cluster::{Cluster, HOLD_LEVEL, Setup},
    scenario, wait,
};
use skein_proto::broker::{transactions_client::TransactionsClient, *};
use tonic::{Code, Status, codegen::http::Request};

use crate::callers::{self, ANSWER_LIMIT, Caller, answer, batch, refused};

/// Creates a queue with these settings.
macro_rules! create {
    ($caller:expr, $name:expr $(, $field:ident: $value:expr)*) => {
        $caller.create_queue($name, QueueSettings { $($field: $value,)* ..Default::default() }).await?
    };
}

fn to(queue: &str, body: &str) -> TransactionBatch {
    TransactionBatch { queue: queue.into(), batch: Some(batch(body)), ..Default::default() }
}

/// Each message has its text as body, key and id.
fn keyed(queue: &str, texts: &[&'static str]) -> TransactionBatch {
    let message = |text: &'static str| Message {
        body: text.into(),
        key: text.into(),
        message_id: text.into(),
        ..Default::default()
    };
    TransactionBatch {
        batch: Some(MessageBatch { messages: texts.iter().copied().map(message).collect() }),
        ..to(queue, "")
    }
}

/// Without a sequence, it has no producer.
async fn commit(
    caller: &Caller,
    sequence: u64,
    batches: &[TransactionBatch],
    acks: &[&TransactionAcks],
) -> Result<CommitResponse, Status> {
    let (batches, acks) = (batches.to_vec(), acks.iter().copied().cloned().collect());
    let request = CommitRequest { producer_id: sequence.min(1), sequence, batches, acks };
    Ok(TransactionsClient::new(caller.service()).commit(request).await?.into_inner())
}

fn aborted(result: Result<CommitResponse, Status>, reason: Reason) -> Result<()> {
    ensure!(
        result.as_ref().is_err_and(|status| status.code() == Code::Aborted),
        "not {reason:?}: {result:?}"
    );
    refused(result, reason).map(drop)
}

async fn receive(caller: &Caller, queue: &str) -> Result<TransactionAcks> {
    let request =
        ReceiveRequest { queue: queue.into(), group: "g".into(), wait_ms: 10_000, ..Default::default() };
    let message =
        caller.broker().receive(request).await?.into_inner().messages.pop().context("no message")?;
    Ok(TransactionAcks {
        queue: queue.into(),
        group: "g".into(),
        lease_tokens: vec![message.lease_token],
        ..Default::default()
    })
}

async fn bodies(caller: &Caller, queue: &str) -> Result<Vec<String>> {
    let pages = caller.broker().browse(BrowseRequest { queue: queue.into(), ..Default::default() }).await?;
    let pages: Vec<_> = pages.into_inner().try_collect().await?;
    let batches = pages.into_iter().flat_map(|page| page.batches).filter_map(|browsed| browsed.batch);
    Ok(batches
        .flat_map(|batch| batch.messages)
        .map(|message| String::from_utf8_lossy(&message.body).into())
        .collect())
}

async fn expect(caller: &Caller, queue: &str, expected: &[&str]) -> Result<()> {
    let has_them = async || {
        let stored = bodies(caller, queue).await?;
        ensure!(stored == expected, "{queue} has {stored:?}, not {expected:?}");
        Ok(())
    };
    wait::until("the messages", ANSWER_LIMIT, has_them).await
}

#[tokio::test]
async fn a_commit_changes_all_its_queues_once_or_none() {
    callers::run(3, async |scenario| {
        let cluster = &scenario.cluster;
        let caller = Caller::admin(cluster, "")?;
        all_or_nothing(&caller, &caller.at(cluster, 2)?).await.context("all or nothing")?;
        acks_by_run(&caller).await.context("acks by run")?;
        topics_and_partitions(&caller).await.context("topics and partitions")?;
        ids_and_dead_letters(&caller).await.context("ids and dead letters")?;
        limits(&caller).await.context("limits")?;
        namespaces_and_quotas(&caller).await.context("namespaces and quotas")?;
        over_http(cluster, &caller).await.context("HTTP")
    })
    .await;
}

async fn all_or_nothing(caller: &Caller, other_node: &Caller) -> Result<()> {
    create!(caller, "in", order_by_key: true, partitions: 2);
    create!(caller, "out");
    create!(caller, "small", max_messages: 1);
    let also = vec![QueueBatch { queue: "small".into(), batch: Some(batch("m")) }];
    let send = SendRequest { queue: "out".into(), batch: Some(batch("m")), also, ..Default::default() };
    ensure!(refused(caller.broker().send(send).await, Reason::NotColocated)?.contains("Commit"));

    commit(caller, 0, &[keyed("in", &["k", "k"])], &[]).await?;
    let input = receive(caller, "in").await?;
    let too_many = [to("out", "lost"), to("small", "lost"), to("small", "lost")];
    aborted(commit(caller, 1, &too_many, &[&input]).await, Reason::QueueFull)?;
    let outputs = [to("out", "a"), to("small", "b"), to("out", "c")];
    let used_up = commit(caller, 1, &outputs, &[&input]).await;
    ensure!(
        used_up.is_err_and(|status| status.code() == Code::Aborted && callers::reason(&status).is_none())
    );
    let CommitResponse { duplicate, confirms } = commit(caller, 2, &outputs, &[&input]).await?;
    ensure!(!duplicate && confirms[2].first_offset == confirms[0].first_offset + 1, "{confirms:?}");
    expect(caller, "small", &["b"]).await?;
    receive(caller, "in").await.context("the lease still holds up its key")?;

    caller.queues().delete_queue(DeleteQueueRequest { name: "small".into(), queue_id: 0 }).await?;
    ensure!(commit(other_node, 2, &outputs, &[&input]).await?.duplicate);
    aborted(commit(caller, 3, &outputs, &[]).await, Reason::QueueNotFound)?;
    aborted(commit(caller, 9, &outputs[..1], &[&input]).await, Reason::LeaseLost)?;
    refused(commit(caller, 2, &outputs, &[&input]).await, Reason::SequenceTooOld)?;
    let garbled = TransactionAcks { lease_tokens: vec!["0/x".into()], ..input };
    aborted(commit(caller, 0, &outputs[..1], &[&garbled]).await, Reason::LeaseTokenMalformed)?;
    expect(caller, "out", &["a", "c"]).await
}

async fn acks_by_run(caller: &Caller) -> Result<()> {
    create!(caller, "jobs");
    create!(caller, "done");
    caller.send("jobs", "job").await?;
    let mut stream = caller.consume("jobs").await?;
    let run =
        answer(&mut stream).await?.subscribed.and_then(|subscribed| subscribed.run).context("no run")?;
    let acks = |queue: &str, run, first| TransactionAcks {
        queue: queue.into(),
        group: "g".into(),
        run: Some(run),
        ranges: vec![OffsetRange { first, count: 1 }],
        ..Default::default()
    };
    let (job, result) = (acks("jobs", run, 0), [to("done", "result")]);
    for (wrong, reason) in [
        (acks("done", run, 0), Reason::GroupMoved),
        (acks("jobs", GroupRun { group_id: 99, ..run }, 0), Reason::GroupMoved),
        (acks("jobs", GroupRun { seek_count: 1, ..run }, 0), Reason::GroupMoved),
        (acks("jobs", run, 1), Reason::LeaseLost),
        (acks("jobs", run, u64::MAX), Reason::InvalidSetting),
        (TransactionAcks { run: None, ..job.clone() }, Reason::InvalidSetting),
        (TransactionAcks { group: String::new(), ..job.clone() }, Reason::InvalidName),
    ] {
        refused(commit(caller, 0, &result, &[&wrong]).await, reason)?;
    }
    let job = [&job];
    let rivals = future::join_all((0..8).map(|_| commit(caller, 0, &result, &job))).await;
    rivals.into_iter().filter(Result::is_err).try_for_each(|lost| aborted(lost, Reason::LeaseLost))?;
    expect(caller, "done", &["result"]).await
}

async fn topics_and_partitions(caller: &Caller) -> Result<()> {
    create!(caller, "parts", partitions: 3);
    create!(caller, "sent", partitions: 3);
    create!(caller, "only-a");
    caller.topics().create_topic(CreateTopicRequest { name: "t".into(), ..Default::default() }).await?;
    let filter = Some(Filter { filter: Some(filter::Filter::KeyEquals("a".into())) });
    caller.topics().bind(BindRequest { topic: "t".into(), queue: "only-a".into(), filter }).await?;
    let keys = ["a", "b", "c", "d", "e", "f"];
    let mandatory = [TransactionBatch { mandatory: true, ..keyed("t", &keys) }];
    aborted(commit(caller, 0, &mandatory, &[]).await, Reason::NotRouted)?;
    let confirms = commit(caller, 0, &[keyed("t", &keys), keyed("parts", &keys)], &[]).await?.confirms;
    ensure!((confirms[0].routed_copies, confirms[0].unrouted_messages) == (1, 5), "{confirms:?}");
    caller.topics().bind(BindRequest { topic: "t".into(), queue: "parts".into(), filter: None }).await?;
    commit(caller, 0, &mandatory, &[]).await?;
    for key in keys.repeat(2) {
        let send = SendRequest { queue: "sent".into(), batch: keyed("", &[key]).batch, ..Default::default() };
        caller.broker().send(send).await?;
    }
    for partition in 0..3 {
        let sent = bodies(caller, &format!("sent/{partition}")).await?;
        expect(caller, &format!("parts/{partition}"), &sent.iter().map(String::as_str).collect::<Vec<_>>())
            .await?;
    }
    expect(caller, "only-a", &["a", "a"]).await
}

async fn ids_and_dead_letters(caller: &Caller) -> Result<()> {
    create!(caller, "dead");
    create!(caller, "ids", dedup_window_ms: 60_000, max_messages: 4, dead_letter_queue: "dead".into());
    let overflowing = [keyed("ids", &["a"]), keyed("ids", &["1", "2", "3", "4"])];
    aborted(commit(caller, 0, &overflowing, &[]).await, Reason::QueueFull)?;
    commit(caller, 0, &[keyed("ids", &["a"]), keyed("ids", &["a"])], &[]).await?;
    ensure!(commit(caller, 0, &[keyed("ids", &["a", "b"])], &[]).await?.confirms[0].discarded_messages == 1);
    commit(caller, 0, &[TransactionBatch { ignore_message_ids: true, ..keyed("ids", &["b"]) }], &[]).await?;
    expect(caller, "ids", &["a", "b", "b"]).await?;

    let input = receive(caller, "ids").await?;
    let nacks = vec![TokenNack { lease_token: input.lease_tokens[0].clone(), delay_ms: None, reject: true }];
    caller
        .broker()
        .settle(SettleRequest { queue: "ids".into(), group: "g".into(), nacks, ..Default::default() })
        .await?;
    aborted(commit(caller, 0, &[to("dead", "lost")], &[&input]).await, Reason::LeaseLost)?;
    expect(caller, "dead", &["a"]).await
}

async fn limits(caller: &Caller) -> Result<()> {
    create!(caller, "large");
    let large = |count, bytes| vec![to("large", &"x".repeat(bytes)); count];
    refused(commit(caller, 0, &[], &[]).await, Reason::BatchEmpty)?;
    refused(commit(caller, 0, &large(1_025, 1), &[]).await, Reason::BatchTooLarge)?;
    refused(commit(caller, 0, &large(17, 1_000_000), &[]).await, Reason::BatchTooLarge)?;
    aborted(commit(caller, 0, &large(1, 1 << 20), &[]).await, Reason::MessageTooLarge)?;
    let confirms = commit(caller, 0, &large(1_024, 5_000), &[]).await?.confirms;
    ensure!(confirms.is_sorted_by(|before, after| before.first_offset + 1 == after.first_offset));
    ensure!(bodies(caller, "large").await?.len() == 1_024);
    Ok(())
}

async fn namespaces_and_quotas(admin: &Caller) -> Result<()> {
    admin.create_namespace("shop").await?;
    create!(admin.within("shop"), "out");
    let permission = callers::permission("shop", [&[], &["out"], &[]]);
    let user = admin.create_user("clerk", Role::None, permission).await?.within("shop");
    refused(commit(&user, 1, &[to("out", "lost"), to("in", "lost")], &[]).await, Reason::AccessDenied)?;
    ensure!(!commit(&user, 1, &[to("out", "own")], &[]).await?.duplicate, "namespaces share a producer");
    expect(&admin.within("shop"), "out", &["own"]).await?;
    for (quota, reason) in [
        (Quota { stored_bytes: 1, ..Quota::default() }, Reason::QuotaExceeded),
        (Quota { publish_bytes_per_s: 1, ..Quota::default() }, Reason::OverBudget),
    ] {
        admin
            .access()
            .update_namespace(UpdateNamespaceRequest { name: "shop".into(), quota: Some(quota) })
            .await?;
        let is_refused = async || refused(commit(&user, 0, &[to("out", "more")], &[]).await, reason);
        wait::until("a refusal", ANSWER_LIMIT, is_refused).await?;
    }
    Ok(())
}

async fn over_http(cluster: &Cluster, caller: &Caller) -> Result<()> {
    create!(caller, "web");
    let tokens = receive(caller, "out").await?.lease_tokens;
    let mut http = cluster.http_caller()?;
    http.authorization.clone_from(&caller.authorization);
    for (sequence, status, part) in [(1, 200, "first_offset"), (1, 200, "true"), (2, 409, "LEASE_LOST")] {
        let body = json!({
            "producer_id": 7, "sequence": sequence,
            "batches": [{"queue": "web", "batch": [{"body": "page"}]}],
            "acks": [{"queue": "out", "group": "g", "lease_tokens": tokens}],
        });
        let request = Request::post(format!("http://{}/api/v1/transactions", cluster.http_address(3)?));
        let (got, text) = http.send(request, body.to_string().into()).await?;
        ensure!(got == status && text.contains(part), "{text}");
    }
    expect(caller, "web", &["page"]).await
}

#[tokio::test]
async fn commits_need_their_level_and_outlast_leaders_and_callers() {
    let setup = Setup { shards: 3, variables: vec![HOLD_LEVEL], ..Setup::patient() };
    scenario::run_with(&setup, 4 * ANSWER_LIMIT, async |scenario| {
        let caller = Caller { channel: scenario.cluster.channel(1)?, authorization: None, namespace: "" };
        create!(caller, "a");
        create!(caller, "b");
        let both = |text: &str| [to("a", text), to("b", text)];
        refused(commit(&caller, 1, &both("lost"), &[]).await, Reason::FeatureLevelTooLow)?;
        scenario.client().await?.raise_feature_level().await?;
        scenario.cluster.make_leader("b", 2).await?;
        let texts: Vec<_> = (0..40).map(|number| number.to_string()).collect();
        for (sequence, text) in (1..).zip(&texts) {
            // The caller times out at different steps, and sends the transaction again.
            let (batches, patience) = (both(text), std::time::Duration::from_millis(sequence % 8));
            let _ = tokio::time::timeout(patience, commit(&caller, sequence, &batches, &[])).await;
            if sequence == 19 {
                scenario.cluster.kill(2)?;
            }
            commit(&caller, sequence, &batches, &[]).await?;
        }
        let texts: Vec<_> = texts.iter().map(String::as_str).collect();
        expect(&caller, "a", &texts).await?;
        expect(&caller, "b", &texts).await
    })
    .await;
}
