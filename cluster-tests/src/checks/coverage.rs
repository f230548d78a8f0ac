//! Counts the cases that were judged and excused, for the properties that a disturbance can excuse.

use std::{collections::BTreeMap, fmt, time::Duration};

use super::Property;
use crate::{
    history::{Delivery, History, Moment, Reader},
    scopes::{Excuses, Leases, Scopes},
};

/// How many cases of one property a run had. A case is an event at which the property could have been broken.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Cases {
    /// Those in which a violation would have been reported.
    pub judged: usize,
    /// Those in which it would have been excused.
    pub excused: usize,
}

/// The cases of a run, by property.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Coverage(BTreeMap<Property, Cases>);

/// How many cases of a property a run must judge to pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Floor {
    /// This many cases.
    Cases(usize),
    /// This percentage of the cases, and at least one.
    Percent(usize),
}

/// Decides for the checks which cases are excused, and counts the cases.
pub(super) struct Tally<'a> {
    history: &'a History,
    scopes: &'a Scopes,
    excuses: BTreeMap<Reader, Excuses>,
    coverage: Coverage,
}

impl Coverage {
    /// Returns the cases of a property.
    pub fn of(&self, property: Property) -> Cases {
        self.0.get(&property).copied().unwrap_or_default()
    }

    /// Returns the cases of all properties together.
    pub fn total(&self) -> Cases {
        let sum = |part: fn(&Cases) -> usize| self.0.values().map(part).sum();
        Cases { judged: sum(|cases| cases.judged), excused: sum(|cases| cases.excused) }
    }

    /// Returns why the run falls short of a floor; `None` if it does not.
    pub(super) fn shortfall(&self, property: Property, floor: Floor) -> Option<String> {
        let Cases { judged, excused } = self.of(property);
        let wanted = match floor {
            Floor::Cases(count) => count,
            Floor::Percent(percent) => ((judged + excused) * percent).div_ceil(100).max(1),
        };
        (judged < wanted).then(|| {
            format!("{property:?}: {judged} cases were judged and {excused} excused; the floor is {wanted}")
        })
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "judged/excused:")?;
        if self.0.is_empty() {
            return write!(f, " no cases");
        }
        self.0
            .iter()
            .try_for_each(|(property, cases)| write!(f, " {property:?} {}/{}", cases.judged, cases.excused))
    }
}

impl<'a> Tally<'a> {
    pub(super) fn new(history: &'a History, scopes: &'a Scopes) -> Self {
        Self { history, scopes, excuses: BTreeMap::new(), coverage: Coverage::default() }
    }

    /// Counts a case that spans these moments, and returns whether it is judged.
    pub(super) fn judges(&mut self, property: Property, reader: &Reader, from: Moment, to: Moment) -> bool {
        let is_judged = !self.is_excused(reader, from, to);
        self.count(property, is_judged);
        is_judged
    }

    /// Like [`Self::judges`], for a case that ends with a delivery. If the leases are known, they decide instead.
    pub(super) fn judges_delivery(
        &mut self,
        property: Property,
        from: Moment,
        delivery: &Delivery,
        is_excused: impl FnOnce(&Leases) -> bool,
    ) -> bool {
        let Some(leases) = self.leases() else {
            return self.judges(property, &delivery.reader, from, delivery.received);
        };
        let is_judged = !is_excused(leases);
        self.count(property, is_judged);
        is_judged
    }

    pub(super) fn leases(&self) -> Option<&'a Leases> {
        self.scopes.leases.as_ref()
    }

    pub(super) fn count(&mut self, property: Property, is_judged: bool) {
        let cases = self.coverage.0.entry(property).or_default();
        cases.judged += usize::from(is_judged);
        cases.excused += usize::from(!is_judged);
    }

    pub(super) fn is_excused(&mut self, reader: &Reader, from: Moment, to: Moment) -> bool {
        if !self.excuses.contains_key(reader) {
            self.excuses.insert(reader.clone(), self.scopes.excuses(self.history, reader));
        }
        self.excuses[reader].overlap(from, to)
    }

    pub(super) fn lease(&self, queue: &str) -> Duration {
        self.scopes.lease(self.history, queue)
    }

    pub(super) fn into_coverage(self) -> Coverage {
        self.coverage
    }
}
