//! Filters, sorts and pages the queues of a scan for one request.

use std::cmp::Reverse;

use skein_proto::schema::node::{
    BacklogOrder, BacklogTotals, GroupBacklog, ListBacklogsRequest, ListBacklogsResponse, QueueBacklog,
    StuckReason,
};

use super::{listed, scan::Row};

/// The rows that match a request so far.
pub(super) struct Selection<'a> {
    request: &'a ListBacklogsRequest,
    /// The key of the queue that `after` names.
    after: &'a str,
    /// In lower case.
    search: String,
    may_see: &'a (dyn Fn(&GroupBacklog) -> bool + Sync),
    ranked: Vec<(Reverse<u64>, &'a Row)>,
    totals: BacklogTotals,
}

/// Whether the answer to a request depends on all queues, and not only on the next ones by name.
pub(super) fn needs_all(request: &ListBacklogsRequest) -> bool {
    request.order() != BacklogOrder::Name
        || request.only_unacked
        || request.only_stuck
        || request.only_with_own_groups
        || request.details
        || request.skip > 0
        || !request.search.is_empty()
}

impl<'a> Selection<'a> {
    pub(super) fn new(
        request: &'a ListBacklogsRequest,
        after: &'a str,
        may_see: &'a (dyn Fn(&GroupBacklog) -> bool + Sync),
    ) -> Self {
        let search = request.search.to_lowercase();
        Self { request, after, search, may_see, ranked: Vec::new(), totals: BacklogTotals::default() }
    }

    /// Rows must be offered in the order of their keys.
    pub(super) fn offer(&mut self, row: &'a Row) {
        let (request, queue) = (self.request, &row.queue);
        let is_named = self.finds(&queue.name);
        let groups: Vec<&GroupBacklog> = queue
            .groups
            .iter()
            .filter(|group| self.passes(group) && (is_named || self.finds(&group.name)))
            .collect();
        let needs_group = !is_named || request.only_stuck || request.only_with_own_groups;
        if !queue.name.contains(&request.contains)
            || (request.only_unacked && queue.backlog_messages == 0)
            || (needs_group && groups.is_empty())
        {
            return;
        }
        self.totals.queues += 1;
        // 1 with paused groups only, and more with a stuck one.
        let mut stuck_rank: u64 = 0;
        for group in groups {
            if group.stuck() == StuckReason::Paused {
                self.totals.paused_groups += 1;
                stuck_rank = stuck_rank.max(1);
            } else if group.stuck != 0 {
                self.totals.stuck_groups += 1;
                stuck_rank = stuck_rank.max(2).saturating_add(group.backlog_messages);
            }
        }
        let rank = match request.order() {
            BacklogOrder::Name => 0,
            BacklogOrder::Unacked => queue.backlog_messages,
            BacklogOrder::Rate => (queue.published_per_s * 1_000.0) as u64,
            BacklogOrder::Consumers => u64::from(queue.consumers),
            BacklogOrder::Stuck => stuck_rank,
        };
        if row.key.as_str() > self.after {
            self.ranked.push((Reverse(rank), row));
        }
    }

    pub(super) fn into_page(mut self) -> ListBacklogsResponse {
        self.ranked.sort_by_key(|(rank, _)| *rank);
        let totals = needs_all(self.request).then_some(self.totals);
        let mut page = ListBacklogsResponse { totals, ..ListBacklogsResponse::default() };
        let mut part_count = 0;
        for (_, row) in self.ranked.iter().skip(self.request.skip as usize) {
            if listed::is_full(page.queues.len(), part_count, self.request.page_size) {
                page.more = true;
                break;
            }
            part_count += row.part_count;
            let mut queue = QueueBacklog::from(row.queue.clone());
            queue.groups.retain(self.may_see);
            page.queues.push(queue);
        }
        page
    }

    fn finds(&self, name: &str) -> bool {
        self.search.is_empty() || name.to_lowercase().contains(&self.search)
    }

    fn passes(&self, group: &GroupBacklog) -> bool {
        let is_excluded = (self.request.only_stuck && group.stuck == 0)
            || (self.request.only_unacked && group.backlog_messages == 0)
            || (self.request.only_with_own_groups && group.kafka);
        !is_excluded && (self.may_see)(group)
    }
}

#[cfg(test)]
mod tests {
    use super::{super::sum::QueueSum, *};

    fn row(name: &str, consumers: u32, published_per_s: f64, groups: &[(&str, u64, StuckReason)]) -> Row {
        let mut queue = QueueSum {
            name: name.to_owned(),
            backlog_messages: 0,
            consumers,
            published_per_s,
            groups: Vec::new(),
        };
        for &(name, backlog_messages, stuck) in groups {
            queue.backlog_messages = queue.backlog_messages.max(backlog_messages);
            queue.groups.push(GroupBacklog {
                name: name.to_owned(),
                backlog_messages,
                stuck: stuck.into(),
                ..GroupBacklog::default()
            });
        }
        Row { key: name.to_owned(), part_count: 1, queue }
    }

    fn list(change: impl FnOnce(&mut ListBacklogsRequest)) -> ListBacklogsResponse {
        let rows = [
            row("a", 0, 0.2, &[]),
            row("b", 3, 0.0, &[("Mail", 90, StuckReason::Paused)]),
            row("c", 0, 0.7, &[("mail", 0, StuckReason::Unspecified), ("tax", 5, StuckReason::HeldKey)]),
            row("d", 1, 0.0, &[("hidden", 7, StuckReason::NoConsumer)]),
        ];
        let mut request = ListBacklogsRequest::default();
        change(&mut request);
        let may_see = |group: &GroupBacklog| group.name != "hidden";
        let mut selection = Selection::new(&request, &request.after, &may_see);
        for row in &rows {
            selection.offer(row);
        }
        selection.into_page()
    }

    fn names(change: impl FnOnce(&mut ListBacklogsRequest)) -> String {
        list(change).queues.into_iter().map(|queue| queue.name).collect()
    }

    #[test]
    fn the_largest_come_first_and_equals_by_name() {
        assert_eq!(names(|request| request.set_order(BacklogOrder::Unacked)), "bdca");
        assert_eq!(names(|request| request.set_order(BacklogOrder::Rate)), "cabd");
        assert_eq!(names(|request| request.set_order(BacklogOrder::Consumers)), "bdac");
        assert_eq!(names(|request| request.set_order(BacklogOrder::Stuck)), "cbad");
    }

    #[test]
    fn one_visible_group_has_to_pass_all_filters() {
        assert_eq!(names(|request| request.only_unacked = true), "bcd");
        assert_eq!(names(|request| request.only_stuck = true), "bc");
        assert_eq!(names(|request| request.only_with_own_groups = true), "bc");
        assert_eq!(names(|request| request.search = "mAIL".into()), "bc");
        assert_eq!(names(|request| (request.search, request.only_stuck) = ("mail".into(), true)), "b");
        assert_eq!(names(|request| request.search = "hidden".into()), "");
        assert_eq!(names(|request| request.search = "B".into()), "b");
        assert_eq!(names(|request| request.contains = "B".into()), "");
    }

    #[test]
    fn totals_cover_all_pages() {
        let totals = Some(BacklogTotals { queues: 4, stuck_groups: 1, paused_groups: 1 });
        let page = list(|request| (request.skip, request.page_size) = (1, 2));
        assert_eq!((page.queues.len(), page.more, page.totals), (2, true, totals));
        let last = list(|request| (request.after, request.details) = ("c".into(), true));
        assert_eq!((last.queues.len(), last.more, last.totals), (1, false, totals));
        assert!(last.queues[0].groups.is_empty());
        assert_eq!(names(|request| request.skip = u32::MAX), "");
    }
}
