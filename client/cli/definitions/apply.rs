//! Has a node check the steps of a plan, and executes them.

use std::{
    collections::BTreeMap,
    future::ready,
    sync::atomic::{AtomicBool, Ordering},
};

use anyhow::Context as _;
use futures::{StreamExt as _, stream};
use skein_client::{Cause, Client, ClientBuilder, Reason, Role};

use super::{
    blocked_groups, changes,
    plan::{self, AT_ONCE, Step},
};
use crate::{
    hints::RewordedError,
    output::{Output, progress_of},
};

/// Fails if the cluster would refuse a step. Changes nothing.
pub(super) async fn check(
    builder: &ClientBuilder,
    steps: &[Step<'_>],
    dry_run: bool,
    output: &Output,
) -> anyhow::Result<()> {
    let (mut owners, mut calls) = (Vec::new(), Vec::new());
    for step in steps {
        for change in changes::of(step) {
            owners.push(step);
            calls.push((changes::namespace(step).to_owned(), change));
        }
    }
    let client = builder.clone().connect().await?;
    let refused = match client.check_changes(calls).await {
        Err(error) if error.reason() == Reason::NodeTooOld => {
            output.note(&format!("only the file itself was checked: {error}"));
            if !dry_run {
                output.confirm("Go on, although the node may refuse a change halfway?")?;
            }
            BTreeMap::new()
        }
        refused => refused?,
    };
    let mut faults: Vec<_> = refused.into_iter().map(|(position, cause)| (owners[position], cause)).collect();
    faults.retain(|(step, cause)| !changes::is_harmless(step, cause.reason));
    let is_denied = |cause: &Cause| cause.reason == Reason::AccessDenied;
    // A monitor may not make changes, but may review those that another user will make.
    if dry_run && faults.iter().any(|(_, cause)| is_denied(cause)) && is_monitor(&client).await? {
        output.note("the node has not checked the changes that you may not make");
        faults.retain(|(_, cause)| !is_denied(cause) && !changes::is_not_found(cause.reason));
    }
    faults.dedup_by(|(step, _), (previous, _)| step.key == previous.key);
    let Some(reason) = faults.first().map(|(_, cause)| cause.reason) else { return Ok(()) };
    // A definition that depends on a refused one is refused too, so leave out these follow-on errors.
    let own =
        faults.iter().enumerate().filter(|(at, (_, cause))| *at == 0 || !changes::is_not_found(cause.reason));
    let sentence =
        plan::summary(own.map(|(_, (step, cause))| plan::fault(step.key, &cause.message)).collect());
    Err(RewordedError::new(sentence, reason).into())
}

async fn is_monitor(client: &Client) -> anyhow::Result<bool> {
    Ok(client.who_am_i().await?.user.is_some_and(|user| user.role == Role::Monitor))
}

/// Executes the steps. Starts none after one has failed, because later ones may depend on it.
pub(super) async fn steps(builder: &ClientBuilder, steps: &[Step<'_>]) -> anyhow::Result<()> {
    let (progress, mut done) = (progress_of("changes", Some(steps.len() as u64)), 0_usize);
    let taken = async {
        // One client at a time, since there may be a thousand namespaces.
        for within in steps.chunk_by(|step, next| changes::namespace(step) == changes::namespace(next)) {
            let client = builder.clone().namespace(changes::namespace(&within[0])).connect().await?;
            let is_like = |step: &Step<'_>, next: &Step<'_>| {
                (step.order(), step.after.is_some()) == (next.order(), next.after.is_some())
            };
            for together in within.chunk_by(is_like) {
                let (has_failed, mut outcome) = (AtomicBool::new(false), Ok(()));
                let begun = stream::iter(together).take_while(|_| ready(!has_failed.load(Ordering::Relaxed)));
                let mut taken = begun.map(|step| Box::pin(take(&client, step))).buffered(AT_ONCE);
                // Await the steps in flight, so that every completed step is counted.
                while let Some(taken) = taken.next().await {
                    has_failed.fetch_or(taken.is_err(), Ordering::Relaxed);
                    done += usize::from(taken.is_ok());
                    progress.set_position(done as u64);
                    outcome = outcome.and(taken);
                }
                outcome?;
            }
        }
        anyhow::Ok(())
    };
    let taken = taken.await;
    progress.finish_and_clear();
    taken.with_context(|| format!("stopped after {done} of {} changes, and can be run again", steps.len()))
}

async fn take(client: &Client, step: &Step<'_>) -> anyhow::Result<()> {
    if step.changes_group() {
        Box::pin(blocked_groups::wait_until_drained(client, step.key)).await?;
    }
    for change in changes::of(step) {
        match Box::pin(client.make_change(change)).await {
            Err(error) if changes::is_harmless(step, error.reason()) => {}
            Err(error) => return Err(error).context(format!("cannot {} {}", step.action(), step.key)),
            Ok(_) => {}
        }
    }
    Ok(())
}
