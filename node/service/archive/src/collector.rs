//! Deletes the objects that no cut of the window needs.
//!
//! It writes nothing, so it also frees a bucket that is full. It judges objects by the cut in their names and never by
//! their age, so it cannot take an upload that is still to be entered, however late either of them runs.

use std::collections::BTreeSet;

use anyhow::Result;
use skein_node_config::ArchiveConfig;
use skein_node_env::clock::millis;
use skein_node_planted::{Bug, is_planted};

use crate::{
    format::{self, CUTS, Manifest, ManifestRef, REPORTS, TAILS},
    history::History,
    participant::IDLE_INTERVALS,
    store::{Store, Unreadable},
};

pub(crate) async fn collect(history: &History, config: &ArchiveConfig, now_ms: u64) -> Result<()> {
    let History { store, newest, .. } = history;
    let start_ms = now_ms.saturating_sub(millis(config.window));
    // Even an idle cluster has so many cuts in a window. Keeping them limits what a wrong clock can take.
    let count_min = millis(config.window) / millis(config.interval * IDLE_INTERVALS);
    // The last whole cut stays, however old it is.
    let first_kept =
        newest.number.saturating_sub(count_min).min(newest.whole.map_or(u64::MAX, |whole| whole.last));
    let kept = history.first_where(|cut| cut.time_ms >= start_ms || cut.number >= first_kept).await?;
    // The search passes over cuts that it cannot read. They may lie in the window, and only lack their key.
    if let Some(before) = history.numbers.iter().rfind(|number| **number < kept.number)
        && let Err(error) = store.cut(*before).await
        && (kept.time_ms >= start_ms || !error.is::<Unreadable>())
    {
        return Err(error);
    }
    // A cut that is not whole may be void, and then says nothing about the needs of later ones.
    let kept = match kept.whole.filter(|_| !kept.is_whole()) {
        Some(whole) if history.numbers.binary_search(&whole.last).is_err() => return Ok(()),
        Some(whole) => store.cut(whole.last).await?,
        None => kept,
    };
    let needed = kept.oldest_needed();
    // A longer window, or a clock that went back, reaches cuts whose manifests are deleted already.
    if needed < history.first {
        return Ok(());
    }
    let oldest = history.first_where(|cut| cut.oldest_needed() >= needed).await?;
    let may_be_void = !oldest.is_whole() && oldest.cluster_id != kept.cluster_id;
    let oldest = if oldest.number < kept.number && !may_be_void { oldest } else { kept };

    // The cuts go first: readers tell from them what is left.
    for folder in [CUTS, TAILS, REPORTS] {
        delete_before(store, folder, needed, &BTreeSet::new()).await?;
    }
    for (shard, at) in &oldest.shards {
        // Each later manifest was begun in a later cut, and has older packs only from the one before it.
        let mut used = BTreeSet::new();
        for manifest in at.base.iter().chain(&at.newest) {
            used.insert(manifest.name.clone());
            if !is_planted(Bug::ArchivePackCollected) {
                used.extend(store.read::<Manifest>(&manifest.name).await?.objects().cloned());
            }
        }
        let before = at.newest.as_ref().map_or(0, |manifest| manifest.cut).max(at.since_cut);
        delete_before(store, &format::shard_folder(*shard), before, &used).await?;
        if let Some(base) = at.base.as_ref().filter(|_| oldest.is_whole()) {
            collect_cold(store, *shard, base).await?;
        }
    }
    Ok(())
}

/// Deletes the cold objects that the oldest base does not list, and that the shard has refused to register ever since.
async fn collect_cold(store: &Store, shard: u32, base: &ManifestRef) -> Result<()> {
    let Manifest { cold, cold_floor, .. } = store.read(&base.name).await?;
    if cold_floor == 0 {
        return Ok(());
    }
    let unused = store.list(&format::cold_folder(shard), 0).await?.into_iter().filter(|(cut, name)| {
        // Indexes go back with a loss of entries, but cuts do not.
        *cut < base.cut
            && format::cold_index_of(name).is_some_and(|index| index < cold_floor)
            && (!cold.contains_key(name) || is_planted(Bug::ColdObjectCollected))
    });
    let unused: Vec<_> = unused.map(|(_, name)| name).collect();
    store.delete(&unused).await
}

async fn delete_before(store: &Store, folder: &str, cut: u64, used: &BTreeSet<String>) -> Result<()> {
    let listed = store.list(folder, 0).await?.into_iter();
    let unused: Vec<_> =
        listed.filter(|(of, name)| *of < cut && !used.contains(name)).map(|(_, name)| name).collect();
    store.delete(&unused).await
}

#[cfg(test)]
mod tests {
    use std::{fs, time::Duration};

    use skein_node_config::ArchiveLocation;
    use skein_node_env::Env;

    use super::*;
    use crate::format::{Cut, ShardCut, WholeCuts};

    /// Writes a cut for each of ten seconds. The base of each was begun in the cut before.
    async fn write_cuts(store: &Store) -> Result<()> {
        for number in 1..=10 {
            let mut writer = store.writer(&format::shard_folder(0), number - 1, 1_024);
            let name = writer.push(Manifest::default()).await?.to_owned();
            writer.finish().await?;
            let base = Some(ManifestRef { name, cut: number - 1, ..ManifestRef::default() });
            let shards = [(0, ShardCut { newest: base.clone(), base, ..ShardCut::default() })].into();
            let whole = Some(WholeCuts { first: 1, last: number, ..WholeCuts::default() });
            store
                .write_cut(&Cut { number, time_ms: 1_000 * number, shards, whole, ..Cut::default() })
                .await?;
        }
        Ok(())
    }

    #[tokio::test]
    #[expect(clippy::disallowed_methods, reason = "the test uses a real folder")]
    async fn a_window_can_be_made_longer_and_shorter() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let mut config = ArchiveConfig {
            location: ArchiveLocation::Folder(dir.path().to_owned()),
            key_file: dir.path().join("key"),
            window: Duration::ZERO,
            interval: Duration::from_secs(1),
            standby: None,
        };
        fs::write(&config.key_file, "AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE=")?;
        let store = Store::open(&Env::real(), &config).await?;
        write_cuts(&store).await?;
        for (window_s, oldest) in [(4, 6), (3_600, 6), (2, 8)] {
            config.window = Duration::from_secs(window_s);
            collect(&History::open(store.clone()).await?, &config, 10_000).await?;
            assert_eq!(History::open(store.clone()).await?.oldest.number, oldest, "with {window_s} s");
        }
        Ok(())
    }
}
