//! Runs a lifetime in which standbys take the primary's place, one after another, and judges each successor.

mod promotion;
mod sites;

use std::{mem::ManuallyDrop, os::fd::AsRawFd as _, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use rand::seq::IteratorRandom as _;
use skein_client::BackupFile;
use skein_node_service_archive::{Cut, Target};

use self::{
    promotion::{DIFFERS, Operator, until_fenced},
    sites::{Site, Sites},
};
use crate::{
    archive::{self, Image, bucket, since_start},
    clients::Clients,
    network::CLIENTS,
    process::Process,
    system, trace,
    workloads::promoted::Workload,
    world::{Fault, Plan, World},
};

/// The time limit for everything from the first promotion on.
const ENDING_MAX: Duration = Duration::from_secs(180);

/// A cut is restored from among those so close to a promotion. Later ones have bases of the successor.
const CUTS_AROUND: u64 = 3;

pub(crate) fn run(world: &World, plan: &Plan, faults: &[Fault]) -> Result<()> {
    trace::count("faults", faults.len());
    let sites = Sites::new(faults);
    // These are never dropped, since their destructors need their runtimes.
    let process = ManuallyDrop::new(Process::new());
    let mut clients = ManuallyDrop::new(Box::pin(live(&sites, world, plan)));
    while !trace::has_failed() {
        system::tick();
        ensure!(system::now() < world.healed_at + ENDING_MAX, "the clients hang");
        sites.step()?;
        trace::enter(CLIENTS);
        if let Some(outcome) = process.step(clients.as_mut()) {
            if let Some(line) = trace::find(DIFFERS) {
                bail!("a standby has another digest: {line}");
            }
            return outcome;
        }
    }
    Ok(())
}

async fn live(sites: &Sites, world: &World, plan: &Plan) -> Result<()> {
    let (first, workload) = (Site::new(world.clone()), &Workload::new(plan));
    sites.start(&first);
    let mut cx = first.connect().await?;
    Box::pin(workload.create_queues(&cx)).await?;
    let created_at = system::now();
    for (site, promotion) in (1_u8..).zip(&plan.promotions) {
        let standby = Site::new(World { site, nodes: promotion.nodes, ..world.clone() });
        if !promotion.starts_late {
            sites.start(&standby);
        }
        let operator = Operator { sites, workload, primary: &cx, standby: &standby, plan: *promotion };
        let tenure = Box::pin(async {
            check_primary(sites, workload, &cx).await?;
            Box::pin(operator.run()).await
        });
        let lost_after = workload.during(&cx, tenure).await?;
        cx = standby.connect().await?;
        Box::pin(workload.take_over(&cx, lost_after)).await?;
        trace::count("returns to the first site", usize::from(site > 1));
    }
    let promoted_at = system::now();
    let tenure = Box::pin(async {
        check_primary(sites, workload, &cx).await?;
        if plan.local_bytes.is_some() {
            until_collected(&cx, promoted_at).await?;
        }
        anyhow::Ok(())
    });
    workload.during(&cx, tenure).await?;
    workload.check(&cx, Duration::MAX).await.context("at the end")?;
    sites.stop(cx.world.site);
    Box::pin(judge_archive(sites, workload, &cx.world, created_at)).await
}

/// A primary must take writes and archive them, and its predecessor must stay stopped.
async fn check_primary(sites: &Sites, workload: &Workload, cx: &Clients) -> Result<()> {
    workload.until_served(cx).await?;
    Box::pin(workload.check_former_reader(cx)).await?;
    Box::pin(archive::until_current(cx)).await?;
    if let Some(former) = cx.world.site.checked_sub(1) {
        until_fenced(sites, former, 2).await?;
        sites.stop(former);
    }
    Ok(())
}

/// Waits until no cut from before a time is left, so that only the successor's state keeps older cold objects.
async fn until_collected(cx: &Clients, before: Duration) -> Result<()> {
    cx.retry("the former primary's cuts to be collected", async || {
        let oldest = bucket::oldest_cut_at();
        ensure!(oldest > Some(before), "the oldest is from {oldest:?}");
        Ok(())
    })
    .await?;
    Box::pin(archive::until_current(cx)).await
}

/// Verifies the images, rebuilds the last cut, and restores one from around each promotion into a new site.
async fn judge_archive(sites: &Sites, workload: &Workload, last: &World, created_at: Duration) -> Result<()> {
    let images = Box::pin(archive::open_images()).await?;
    for (site, pair) in (last.site + 1..).zip(images.windows(2)) {
        let (image, owner) = (&pair[1], &pair[1].history.newest.cluster_id);
        let whole =
            || image.cuts.iter().filter(|cut| cut.is_whole() && since_start(cut.time_ms) > created_at);
        if *owner == pair[0].history.newest.cluster_id {
            let newest = whole().next_back().context("no cut is whole")?;
            Box::pin(image.extract(&Target::at(newest))).await.context("the last cut")?;
            continue;
        }
        let first = whole().find(|cut| cut.cluster_id == *owner).context("the successor has no whole cut")?;
        let near = whole().filter(|cut| cut.number.abs_diff(first.number) <= CUTS_AROUND);
        let cut = near.choose(&mut rand::rng()).unwrap_or(first);
        let target = Site::new(World { site, ..last.resized(1, 1) });
        let restoring = Box::pin(async {
            let cx = restore(sites, &target, image, cut).await?;
            workload.check(&cx, since_start(cut.time_ms)).await
        });
        restoring.await.with_context(|| format!("restoring cut {}", cut.number))?;
        sites.stop(site);
        trace::count("cuts restored across a promotion", usize::from(cut.number >= first.number));
    }
    Ok(())
}

async fn restore(sites: &Sites, target: &Site, image: &Image, cut: &Cut) -> Result<Clients> {
    let (extracted, _) = Box::pin(image.extract(&Target::at(cut))).await?;
    let file = BackupFile::open(format!("/proc/self/fd/{}", extracted.as_raw_fd()), drop)?;
    sites.start(target);
    let cx = target.connect().await?;
    cx.retry("the restore", async || Ok(Box::pin(cx.client.restore(&file, drop)).await?)).await?;
    Ok(cx)
}
