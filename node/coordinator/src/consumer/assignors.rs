//! Computes which member of a KIP-848 group should own which partition.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, VecDeque},
};

use skein_kafka::Uuid;

use super::{Partition, Partitions, subscriptions::Subscriptions};
use crate::stored::Profile;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Assignor {
    /// Moves few partitions, until no member has one that a member with two fewer could take.
    Uniform,
    /// Cuts each topic into ranges, so that members with equal subscriptions get the same indexes of equal topics.
    Range,
}

pub(super) struct Candidate<'a> {
    pub id: &'a str,
    pub profile: &'a Profile,
    /// Its target so far.
    pub previous: &'a Partitions,
}

/// Subscribers per topic. Members with equal subscriptions form a class, and most groups have only one, so the work
/// does not grow with members times topics. Members are indexes into the candidates.
struct SubscriberIndex {
    class_of: Vec<usize>,
    classes: Vec<Vec<usize>>,
    topics: BTreeMap<Uuid, SubscribedTopic>,
}

struct SubscribedTopic {
    partitions: u32,
    classes: BTreeSet<usize>,
}

/// The uniform assignor's work in progress.
struct Loads<'a> {
    subscribers: &'a SubscriberIndex,
    owned: Vec<VecDeque<Partition>>,
    /// For each class, its members by their numbers of partitions.
    ranks: Vec<BTreeSet<(usize, usize)>>,
}

impl Assignor {
    pub(super) fn named(name: &str) -> Option<Self> {
        [Self::Uniform, Self::Range].into_iter().find(|assignor| assignor.name() == name)
    }

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Uniform => "uniform",
            Self::Range => "range",
        }
    }

    /// Returns the assignor that most members ask for.
    pub(super) fn elect<'a>(votes: impl Iterator<Item = &'a str>) -> Self {
        let lead: i64 = votes.map(|vote| if vote == Self::Range.name() { 1 } else { -1 }).sum();
        if lead > 0 { Self::Range } else { Self::Uniform }
    }

    /// Returns the target of each candidate.
    pub(super) fn assign(
        self,
        candidates: &[Candidate<'_>],
        subscriptions: &Subscriptions,
    ) -> Vec<Partitions> {
        let subscribers = SubscriberIndex::new(candidates, subscriptions);
        match self {
            Self::Uniform => uniform(candidates, &subscribers),
            Self::Range => range(candidates, &subscribers),
        }
    }
}

impl SubscriberIndex {
    fn new(candidates: &[Candidate<'_>], subscriptions: &Subscriptions) -> Self {
        let mut subscribers = Self { class_of: Vec::new(), classes: Vec::new(), topics: BTreeMap::new() };
        let mut known = BTreeMap::new();
        for (member, Candidate { profile, .. }) in candidates.iter().enumerate() {
            let class = *known.entry((&profile.topics, &profile.regex)).or_insert(subscribers.classes.len());
            if class == subscribers.classes.len() {
                subscribers.classes.push(Vec::new());
                for topic in subscriptions.names_of(profile).filter_map(|name| subscriptions.topics.get(name))
                {
                    let subscribed =
                        || SubscribedTopic { partitions: topic.partitions, classes: BTreeSet::new() };
                    subscribers.topics.entry(topic.id).or_insert_with(subscribed).classes.insert(class);
                }
            }
            subscribers.classes[class].push(member);
            subscribers.class_of.push(class);
        }
        subscribers
    }

    fn allows(&self, member: usize, (topic, index): Partition) -> bool {
        let subscribed = self.topics.get(&topic);
        subscribed.is_some_and(|subscribed| {
            index < subscribed.partitions && subscribed.classes.contains(&self.class_of[member])
        })
    }

    fn subscriber_count(&self, subscribed: &SubscribedTopic) -> usize {
        subscribed.classes.iter().map(|class| self.classes[*class].len()).sum()
    }
}

fn range(candidates: &[Candidate<'_>], subscribers: &SubscriberIndex) -> Vec<Partitions> {
    // By instance id where there is one, so that a static member keeps its range under a new member id.
    let order = |member: &usize| {
        let candidate = &candidates[*member];
        (candidate.profile.instance_id.as_deref().unwrap_or(candidate.id), *member)
    };
    let mut classes = subscribers.classes.clone();
    for class in &mut classes {
        class.sort_by_key(order);
    }
    let mut targets = vec![Partitions::new(); candidates.len()];
    for (topic, subscribed) in &subscribers.topics {
        let count = subscribed.partitions as usize;
        let firsts = subscribed.classes.iter().flat_map(|class| classes[*class].iter().take(count));
        let mut members: Vec<usize> = firsts.copied().collect();
        members.sort_by_key(order);
        members.truncate(count);
        let mut indexes = 0..subscribed.partitions;
        for (position, member) in members.iter().enumerate() {
            let share = count / members.len() + usize::from(position < count % members.len());
            targets[*member].extend(indexes.by_ref().take(share).map(|index| (*topic, index)));
        }
    }
    targets
}

fn uniform(candidates: &[Candidate<'_>], subscribers: &SubscriberIndex) -> Vec<Partitions> {
    let mut loads =
        Loads { subscribers, owned: Vec::new(), ranks: vec![BTreeSet::new(); subscribers.classes.len()] };
    for (member, candidate) in candidates.iter().enumerate() {
        let retained =
            candidate.previous.iter().copied().filter(|partition| subscribers.allows(member, *partition));
        let mut retained: Vec<Partition> = retained.collect();
        // Topics alternate, so that a member gives up some of each rather than all of one.
        retained.sort_by_key(|(topic, index)| (Reverse(*index), *topic));
        loads.ranks[subscribers.class_of[member]].insert((retained.len(), member));
        loads.owned.push(retained.into());
    }
    let retained: Partitions = loads.owned.iter().flatten().copied().collect();
    // Topics with few subscribers go first, since the others can fill the gaps.
    let mut topics: Vec<_> = subscribers.topics.iter().collect();
    topics.sort_by_cached_key(|(_, subscribed)| subscribers.subscriber_count(subscribed));
    for (topic, subscribed) in topics {
        for partition in
            (0..subscribed.partitions).map(|index| (*topic, index)).filter(|each| !retained.contains(each))
        {
            if let Some((_, member)) = loads.lightest(*topic) {
                loads.give(member, partition);
            }
        }
    }
    while loads.level() {}
    loads.owned.into_iter().map(Partitions::from_iter).collect()
}

impl Loads<'_> {
    /// Moves partitions from the heaviest members, and returns whether any moved. Every move lowers the sum of the
    /// loads' squares, so this ends.
    fn level(&mut self) -> bool {
        let mut donors: BTreeSet<(usize, usize)> = self.ranks.iter().flatten().copied().collect();
        let mut has_moved = false;
        while let Some((load, donor)) = donors.pop_last() {
            let found = self.owned[donor].iter().enumerate().find_map(|(position, (topic, _))| {
                self.lightest(*topic).filter(|(least, _)| least + 1 < load).map(|taker| (position, taker))
            });
            let Some((position, (least, taker))) = found else { continue };
            // Partitions that could not move are checked last next time.
            self.owned[donor].rotate_left(position);
            let Some(partition) = self.owned[donor].pop_front() else { continue };
            self.rank_again(donor, load);
            self.give(taker, partition);
            donors.remove(&(least, taker));
            donors.extend([(load - 1, donor), (least + 1, taker)]);
            has_moved = true;
        }
        has_moved
    }

    /// Returns the load and the index of the subscriber with the fewest partitions.
    fn lightest(&self, topic: Uuid) -> Option<(usize, usize)> {
        self.subscribers
            .topics
            .get(&topic)?
            .classes
            .iter()
            .filter_map(|class| self.ranks[*class].first())
            .min()
            .copied()
    }

    fn give(&mut self, member: usize, partition: Partition) {
        // In front, since moving it again costs no revocation.
        self.owned[member].push_front(partition);
        self.rank_again(member, self.owned[member].len() - 1);
    }

    fn rank_again(&mut self, member: usize, earlier_load: usize) {
        let ranks = &mut self.ranks[self.subscribers.class_of[member]];
        ranks.remove(&(earlier_load, member));
        ranks.insert((self.owned[member].len(), member));
    }
}
