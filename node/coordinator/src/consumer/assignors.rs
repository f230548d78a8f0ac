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

/// Who subscribes to what. Members with equal subscriptions form a class, and most groups have only one, so the work
/// does not grow with members times topics. Members are indexes into the candidates.
struct Interest {
    class_of: Vec<usize>,
    classes: Vec<Vec<usize>>,
    topics: BTreeMap<Uuid, Wanted>,
}

struct Wanted {
    partitions: u32,
    classes: BTreeSet<usize>,
}

/// The uniform assignor's work in progress.
struct Loads<'a> {
    interest: &'a Interest,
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
    pub(super) fn elect<'a>(wishes: impl Iterator<Item = &'a str>) -> Self {
        let lead: i64 = wishes.map(|wish| if wish == Self::Range.name() { 1 } else { -1 }).sum();
        if lead > 0 { Self::Range } else { Self::Uniform }
    }

    /// Returns the target of each candidate.
    pub(super) fn assign(
        self,
        candidates: &[Candidate<'_>],
        subscriptions: &Subscriptions,
    ) -> Vec<Partitions> {
        let interest = Interest::new(candidates, subscriptions);
        match self {
            Self::Uniform => uniform(candidates, &interest),
            Self::Range => range(candidates, &interest),
        }
    }
}

impl Interest {
    fn new(candidates: &[Candidate<'_>], subscriptions: &Subscriptions) -> Self {
        let mut interest = Self { class_of: Vec::new(), classes: Vec::new(), topics: BTreeMap::new() };
        let mut known = BTreeMap::new();
        for (member, Candidate { profile, .. }) in candidates.iter().enumerate() {
            let class = *known.entry((&profile.topics, &profile.regex)).or_insert(interest.classes.len());
            if class == interest.classes.len() {
                interest.classes.push(Vec::new());
                for topic in subscriptions.names_of(profile).filter_map(|name| subscriptions.topics.get(name))
                {
                    let wanted = || Wanted { partitions: topic.partitions, classes: BTreeSet::new() };
                    interest.topics.entry(topic.id).or_insert_with(wanted).classes.insert(class);
                }
            }
            interest.classes[class].push(member);
            interest.class_of.push(class);
        }
        interest
    }

    fn allows(&self, member: usize, (topic, index): Partition) -> bool {
        let wanted = self.topics.get(&topic);
        wanted.is_some_and(|wanted| {
            index < wanted.partitions && wanted.classes.contains(&self.class_of[member])
        })
    }

    fn subscribers(&self, wanted: &Wanted) -> usize {
        wanted.classes.iter().map(|class| self.classes[*class].len()).sum()
    }
}

fn range(candidates: &[Candidate<'_>], interest: &Interest) -> Vec<Partitions> {
    // By instance id where there is one, so that a static member keeps its range under a new member id.
    let order = |member: &usize| {
        let candidate = &candidates[*member];
        (candidate.profile.instance_id.as_deref().unwrap_or(candidate.id), *member)
    };
    let mut classes = interest.classes.clone();
    for class in &mut classes {
        class.sort_by_key(order);
    }
    let mut targets = vec![Partitions::new(); candidates.len()];
    for (topic, wanted) in &interest.topics {
        let count = wanted.partitions as usize;
        let firsts = wanted.classes.iter().flat_map(|class| classes[*class].iter().take(count));
        let mut members: Vec<usize> = firsts.copied().collect();
        members.sort_by_key(order);
        members.truncate(count);
        let mut indexes = 0..wanted.partitions;
        for (place, member) in members.iter().enumerate() {
            let share = count / members.len() + usize::from(place < count % members.len());
            targets[*member].extend(indexes.by_ref().take(share).map(|index| (*topic, index)));
        }
    }
    targets
}

fn uniform(candidates: &[Candidate<'_>], interest: &Interest) -> Vec<Partitions> {
    let mut loads =
        Loads { interest, owned: Vec::new(), ranks: vec![BTreeSet::new(); interest.classes.len()] };
    for (member, candidate) in candidates.iter().enumerate() {
        let kept = candidate.previous.iter().copied().filter(|partition| interest.allows(member, *partition));
        let mut kept: Vec<Partition> = kept.collect();
        // Topics alternate, so that a member gives up some of each rather than all of one.
        kept.sort_by_key(|(topic, index)| (Reverse(*index), *topic));
        loads.ranks[interest.class_of[member]].insert((kept.len(), member));
        loads.owned.push(kept.into());
    }
    let kept: Partitions = loads.owned.iter().flatten().copied().collect();
    // Topics with few subscribers go first, since the others can fill the gaps.
    let mut topics: Vec<_> = interest.topics.iter().collect();
    topics.sort_by_cached_key(|(_, wanted)| interest.subscribers(wanted));
    for (topic, wanted) in topics {
        for partition in
            (0..wanted.partitions).map(|index| (*topic, index)).filter(|each| !kept.contains(each))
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
            let found = self.owned[donor].iter().enumerate().find_map(|(place, (topic, _))| {
                self.lightest(*topic).filter(|(least, _)| least + 1 < load).map(|taker| (place, taker))
            });
            let Some((place, (least, taker))) = found else { continue };
            // What could not move is looked at last next time.
            self.owned[donor].rotate_left(place);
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
        self.interest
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
        let ranks = &mut self.ranks[self.interest.class_of[member]];
        ranks.remove(&(earlier_load, member));
        ranks.insert((self.owned[member].len(), member));
    }
}
