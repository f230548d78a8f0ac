//! What the bucket held at one moment, read as `skein-node archive` reads it.

use std::{
    collections::BTreeSet,
    fs::File,
    io,
    path::Path,
    sync::{Arc, Mutex},
};

use anyhow::{Result, ensure};
use bytes::Bytes;
use futures::future::{self, BoxFuture};
use skein_client::{BackupSummary, BackupWriter};
use skein_node_env::{Env, bucket::Bucket, clock::Clock, disk::faulty::FaultyDisk, random::Random, tasks};
use skein_node_raft::{Remedy, archive::Rebuilder};
use skein_node_service_archive::{Cut, History, Store, Target, verify};
use skein_node_storage::{
    checkpoint::{Checkpoints, engine::memory::MemoryEngine},
    log::{Log, LogOptions},
};
use skein_proto::schema::broker::BackupHead;

use super::{
    Pace,
    bucket::{self, Objects},
};
use crate::{
    lock,
    network::Interface,
    trace,
    world::{SEGMENT_BYTES_MAX, World},
};

/// An image in which `verify` has found no fault.
pub(crate) struct Image {
    pub(crate) history: History,
    /// From the oldest that the history offers to the newest.
    pub(crate) cuts: Vec<Cut>,
    /// The objects from before the first cut that some cut needs.
    pub(super) reused: Vec<String>,
    /// Those that none needs.
    pub(super) left_over: Vec<String>,
}

struct ReadOnly {
    objects: Objects,
    read: Mutex<BTreeSet<String>>,
}

impl Image {
    pub(super) async fn open(objects: Objects) -> Result<Self> {
        let (history, bucket) = open_history(objects).await?;
        let faults = verify(&history).await?.faults;
        ensure!(faults.is_empty(), "the archive has faults: {faults:?}");
        let mut cuts = Vec::new();
        for (name, content) in bucket.objects.iter().filter(|(name, _)| bucket::cut_number(name).is_some()) {
            // Wrong clocks may hide a cut from a search by time.
            cuts.push(open_history([(name.clone(), content.clone())].into()).await?.0.newest);
        }
        let written_in = |name: &str| name.rsplit_once('/')?.1.split_once('-')?.0.parse::<u64>().ok();
        let old =
            bucket.objects.keys().filter(|name| written_in(name).is_some_and(|cut| cut < cuts[0].number));
        let (reused, left_over) = old.cloned().partition(|name| lock(&bucket.read).contains(name));
        cuts.retain(|cut| cut.number >= history.oldest.number);
        Ok(Self { history, cuts, reused, left_over })
    }

    /// Writes a backup. Fails unless it has all shards, the replicas' digests, and the content of every message.
    pub(crate) async fn extract(&self, target: &Target) -> Result<(File, BackupSummary)> {
        let options =
            LogOptions { segment_bytes: SEGMENT_BYTES_MAX, direct_io: false, ..LogOptions::default() };
        let (disk, dir) = (Arc::new(FaultyDisk::new(0)), Path::new("/rebuilt"));
        let log = tasks::spawn_blocking(move || Log::open(disk, dir, options, drop)).await??;
        let mut rebuilder =
            Rebuilder::new(log, Checkpoints::open_on(MemoryEngine::default().with_hook(|_| Ok(())), dir)?);
        let restored = target.rebuild(&self.history, &mut rebuilder).await?;
        ensure!(
            restored.digests.values().all(|is_equal| *is_equal),
            "digests differ: {:?}",
            restored.digests
        );
        trace::count("archived digests compared", restored.digests.len());

        let file = tempfile::tempfile()?;
        let mut writer = BackupWriter::to_stream(file.try_clone()?);
        let (backup_id, time_ms, shard_count) = ("archive".to_owned(), target.time_ms, target.shard_count);
        writer.begin(BackupHead { backup_id, time_ms, shard_count, ..BackupHead::default() })?;
        for (shard, mut section) in restored.sections {
            while let Some(piece) = restored.cold.next_piece(&mut section, &|_| Remedy::Replace).await? {
                writer.add_piece(shard, &piece)?;
            }
            writer.end_shard(shard, &section.summary())?;
        }
        let summary = writer.finish()?;
        ensure!(summary.missing_shards().is_empty(), "shards are missing: {summary:?}");
        ensure!(summary.damaged_count() == 0, "messages were archived without content: {summary:?}");
        Ok((file, summary))
    }
}

/// Returns the environment of a command that has only the key and a bucket.
pub(crate) fn command_env(bucket: Arc<dyn Bucket>, seed: u64) -> io::Result<Env> {
    let (disk, network) = (Arc::new(super::key_disk()?), Arc::new(Interface::default()));
    Ok(Env::new(Clock::real(), Random::seeded(seed), disk, network).with_bucket(bucket))
}

async fn open_history(objects: Objects) -> Result<(History, Arc<ReadOnly>)> {
    let bucket = Arc::new(ReadOnly { objects, read: Mutex::default() });
    let env = command_env(bucket.clone(), 0)?;
    let config = World { archive: Some(Pace::Default), ..World::default() }.config(1)?.archive;
    let store = Store::open(&env, &config.expect("it was asked for")).await?;
    Ok((History::open(store).await?, bucket))
}

impl Bucket for ReadOnly {
    fn create(&self, name: &str, _: Bytes) -> BoxFuture<'static, io::Result<()>> {
        panic!("a reader of the archive writes {name}")
    }

    fn get(&self, name: &str) -> BoxFuture<'static, io::Result<Bytes>> {
        lock(&self.read).insert(name.to_owned());
        Box::pin(future::ready(self.objects.get(name).cloned().ok_or_else(|| io::ErrorKind::NotFound.into())))
    }

    fn list(&self, folder: &str, after: &str) -> BoxFuture<'static, io::Result<Vec<String>>> {
        Box::pin(future::ok(bucket::list(&self.objects, folder, after)))
    }

    fn delete(&self, names: &[String]) -> BoxFuture<'static, io::Result<()>> {
        panic!("a reader of the archive deletes {names:?}")
    }
}
