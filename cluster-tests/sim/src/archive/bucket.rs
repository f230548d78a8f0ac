//! The bucket that all nodes share, and its faults. A request takes effect even if its sender has died meanwhile.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    io::{self, ErrorKind},
    ops::Range,
    time::Duration,
};

use bytes::Bytes;
use futures::{FutureExt as _, future::BoxFuture};
use skein_node_env::bucket::Bucket;
use tokio::{sync::oneshot, time};

use crate::{
    system, trace,
    world::{Fault, Kind},
};

/// The longest that a request takes without faults.
const LATENCY: Duration = Duration::from_millis(10);

thread_local! {
    static STATE: RefCell<State> = RefCell::default();
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BucketFault {
    Slow(Duration),
    Down,
    Full,
    /// A policy forbids new cold objects, while cuts go on.
    ColdDenied,
    /// Some requests take effect, and fail.
    LostAnswers,
    /// Some requests fail, and take effect at any time until the fault ends.
    Late,
}

pub(crate) struct FaultyBucket;

pub(super) type Objects = BTreeMap<String, Bytes>;

type Effect = Box<dyn FnOnce(&mut State)>;

#[derive(Default)]
pub(super) struct State {
    pub(super) objects: Objects,
    /// When each cut was first stored, and the number of requests until then.
    pub(super) cuts: BTreeMap<u64, (Duration, u64)>,
    pub(super) deleted_at: Duration,
    request_count: u64,
    faults: Vec<(BucketFault, Range<Duration>)>,
    pending: Vec<(Duration, Effect)>,
}

pub(crate) fn set_faults(faults: &[Fault]) {
    let own = faults.iter().filter_map(|fault| match fault.kind {
        Kind::Bucket(kind) => Some((kind, fault.during.clone())),
        _ => None,
    });
    with(|state| state.faults = own.collect());
}

/// Carries out the requests that are due.
pub(crate) fn step() {
    with(|state| {
        let due: Vec<_> = state.pending.extract_if(.., |(at, _)| *at <= system::now()).collect();
        due.into_iter().for_each(|(_, effect)| effect(state));
    });
}

/// Returns how many cuts were ever stored.
pub(crate) fn cut_count() -> usize {
    with(|state| state.cuts.len())
}

pub(crate) fn object_count(folder: &str) -> usize {
    with(|state| list(&state.objects, folder, "").len())
}

/// Returns when the oldest remaining cut was stored.
pub(crate) fn oldest_cut_at() -> Option<Duration> {
    with(|state| state.objects.keys().find_map(|name| cut_number(name)).map(|number| state.cuts[&number].0))
}

pub(super) fn with<T>(access: impl FnOnce(&mut State) -> T) -> T {
    STATE.with_borrow_mut(access)
}

/// Returns the number of the cut that has this name.
pub(super) fn cut_number(name: &str) -> Option<u64> {
    name.strip_prefix("cuts/")?.parse().ok()
}

pub(super) fn list(objects: &Objects, folder: &str, after: &str) -> Vec<String> {
    let prefix = format!("{folder}/");
    objects.keys().rev().filter(|name| name.starts_with(&prefix) && name.as_str() > after).cloned().collect()
}

impl Bucket for FaultyBucket {
    fn create(&self, name: &str, content: Bytes) -> BoxFuture<'static, io::Result<()>> {
        let name = name.to_owned();
        trace::hash((&name, content.len()));
        request(move |state| {
            if state.faults.iter().any(|(fault, _)| *fault == BucketFault::Full) {
                trace::count("writes to a full bucket", 1);
                return Err(ErrorKind::StorageFull.into());
            }
            if name.starts_with("cold/")
                && state.faults.iter().any(|(fault, _)| *fault == BucketFault::ColdDenied)
            {
                return Err(ErrorKind::PermissionDenied.into());
            }
            if state.objects.contains_key(&name) {
                return Err(ErrorKind::AlreadyExists.into());
            }
            if let Some(number) = cut_number(&name) {
                state.cuts.entry(number).or_insert((system::now(), state.request_count));
            }
            state.objects.insert(name, content);
            Ok(())
        })
    }

    fn get(&self, name: &str) -> BoxFuture<'static, io::Result<Bytes>> {
        if name.starts_with("cold/") {
            trace::count("reads of cold objects", 1);
        }
        let name = name.to_owned();
        request(move |state| Ok(state.objects.get(&name).ok_or(ErrorKind::NotFound)?.clone()))
    }

    fn list(&self, folder: &str, after: &str) -> BoxFuture<'static, io::Result<Vec<String>>> {
        let (folder, after) = (folder.to_owned(), after.to_owned());
        request(move |state| Ok(list(&state.objects, &folder, &after)))
    }

    fn delete(&self, names: &[String]) -> BoxFuture<'static, io::Result<()>> {
        let names = names.to_vec();
        request(move |state| {
            trace::count(
                "objects collected",
                names.iter().filter_map(|name| state.objects.remove(name)).count(),
            );
            state.deleted_at = system::now();
            Ok(())
        })
    }
}

fn request<T: Send + 'static>(
    effect: impl FnOnce(&mut State) -> io::Result<T> + 'static,
) -> BoxFuture<'static, io::Result<T>> {
    let up_to = |time| rand::random_range(Duration::ZERO..=time);
    let (mut delay, mut is_answered, (answer, answered)) = (up_to(LATENCY), true, oneshot::channel());
    with(|state| {
        state.request_count += 1;
        for (fault, during) in &state.faults {
            let left = during.end.saturating_sub(system::now());
            match fault {
                BucketFault::Down => return is_answered = false,
                BucketFault::Slow(time) => delay = delay.max(up_to(left.min(*time))),
                BucketFault::LostAnswers if rand::random_ratio(1, 6) => {
                    trace::count("lost answers of the bucket", 1);
                    is_answered = false;
                }
                BucketFault::Late if rand::random_ratio(1, 6) => {
                    trace::count("late requests to the bucket", 1);
                    (delay, is_answered) = (up_to(left), false);
                }
                _ => {}
            }
        }
        state.pending.push((system::now() + delay, Box::new(|state| drop(answer.send(effect(state))))));
    });
    if is_answered {
        answered.map(|answer| answer.expect("every pending request is carried out")).boxed()
    } else {
        time::sleep(LATENCY).map(|()| Err(ErrorKind::ConnectionReset.into())).boxed()
    }
}
