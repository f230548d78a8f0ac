//! The topics that a KIP-848 group subscribes to, as it last saw them.

use std::collections::{BTreeMap, BTreeSet};

use skein_kafka::ResponseError;

use super::{HeartbeatRefusal, member::NAME_OVERHEAD_BYTES};
use crate::{Topic, Topics, stored::Profile};

/// Covers a topic's id and numbers in the stored form.
const TOPIC_BYTES: usize = 40;

/// A partition is stored at most twice, in a target and with its holder, in at most 8 bytes. It takes more in memory.
const PARTITION_BYTES: usize = 32;

#[derive(Debug, Default)]
pub(super) struct Subscriptions {
    /// Those that exist.
    pub topics: BTreeMap<String, Topic>,
    pub regexes: BTreeMap<String, Matches>,
    /// Of the newest view so far. A new coordinator's catalog may be behind it, which must not look like a change.
    pub newest_version: u64,
    /// Of the view in which topics were last looked up.
    pub seen_version: u64,
}

#[derive(Debug, Clone)]
pub(super) struct Matches {
    pub topics: BTreeSet<String>,
    /// Of the view in which they were found.
    pub seen_version: u64,
}

impl Subscriptions {
    /// Whether the heartbeat of a member with this profile could find something new.
    pub(super) fn is_stale(&self, version: u64, profile: &Profile) -> bool {
        let are_matches_stale = self.matches(profile).is_some_and(|matches| matches.seen_version != version);
        version >= self.newest_version && (version != self.seen_version || are_matches_stale)
    }

    /// Whether an expression is new, or may match other topics in a view of this version.
    pub(super) fn must_match(&self, regex: &str, version: u64) -> bool {
        let matches = self.regexes.get(regex);
        matches.is_none_or(|matches| version >= self.newest_version && matches.seen_version != version)
    }

    /// Returns the subscriptions of a group of `caller` and `others`. Only the caller's own expression is matched
    /// again, because `view` has the caller's permissions.
    pub(super) fn look_up<'a>(
        &self,
        view: &dyn Topics,
        caller: &'a Profile,
        others: impl Iterator<Item = &'a Profile>,
    ) -> Result<Self, HeartbeatRefusal> {
        let version = view.version();
        let is_behind = version < self.newest_version;
        let mut next = Self {
            newest_version: version.max(self.newest_version),
            seen_version: version,
            ..Self::default()
        };
        if let Some(regex) = &caller.regex
            && self.must_match(regex, version)
        {
            let topics =
                view.matching(regex).map_err(|why| (ResponseError::InvalidRegularExpression, why))?;
            next.regexes.insert(
                regex.clone(),
                Matches { topics: topics.into_iter().collect(), seen_version: version },
            );
        }
        let mut names = BTreeSet::new();
        for profile in others.chain([caller]) {
            names.extend(&profile.topics);
            if let Some((regex, matches)) = profile.regex.as_ref().zip(self.matches(profile))
                && !next.regexes.contains_key(regex)
            {
                next.regexes.insert(regex.clone(), matches.clone());
            }
        }
        names.extend(next.regexes.values().flat_map(|matches| &matches.topics));
        let find =
            |name: &str| self.topics.get(name).copied().filter(|_| is_behind).or_else(|| view.find(name));
        next.topics =
            names.into_iter().filter_map(|name| find(name).map(|topic| (name.clone(), topic))).collect();
        Ok(next)
    }

    /// Drops the topics and regexes that only members that have left subscribed to.
    pub(super) fn retain_used<'a>(&mut self, profiles: impl Iterator<Item = &'a Profile>) {
        let (mut names, mut regexes) = (BTreeSet::new(), BTreeSet::new());
        for profile in profiles {
            names.extend(&profile.topics);
            regexes.extend(&profile.regex);
        }
        self.regexes.retain(|regex, _| regexes.contains(regex));
        names.extend(self.regexes.values().flat_map(|matches| &matches.topics));
        self.topics.retain(|name, _| names.contains(name));
    }

    pub(super) fn has_same_topics(&self, other: &Self) -> bool {
        let (ours, theirs) = (self.regexes.iter(), other.regexes.iter());
        self.topics == other.topics
            && ours
                .map(|(regex, found)| (regex, &found.topics))
                .eq(theirs.map(|(regex, found)| (regex, &found.topics)))
    }

    /// Returns the names that a member subscribes to. Some may repeat, or be of no topic.
    pub(super) fn names_of<'a>(&'a self, profile: &'a Profile) -> impl Iterator<Item = &'a String> {
        profile.topics.iter().chain(self.matches(profile).into_iter().flat_map(|matches| &matches.topics))
    }

    pub(super) fn weight(&self) -> usize {
        let topics = self.topics.iter();
        let topics = topics
            .map(|(name, topic)| TOPIC_BYTES + name.len() + topic.partitions as usize * PARTITION_BYTES);
        let names = self.regexes.iter().flat_map(|(regex, matches)| matches.topics.iter().chain([regex]));
        topics.sum::<usize>() + names.map(|name| NAME_OVERHEAD_BYTES + name.len()).sum::<usize>()
    }

    fn matches(&self, profile: &Profile) -> Option<&Matches> {
        self.regexes.get(profile.regex.as_ref()?)
    }
}
