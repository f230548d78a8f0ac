//! Filters, sorts and pages a listing as RabbitMQ does. Unless it sorts, it keeps only the items that are answered.

use std::sync::{Arc, OnceLock};

use percent_encoding::percent_decode_str;
use serde_json::Value;
use skein_node_env::tasks;
use skein_node_service::regex::Regex;
use tokio::sync::Semaphore;

use super::{
    refusal::Refusal,
    sorting::{Row, Sorting},
};

/// RabbitMQ's default size of a page, and its largest.
const PAGE_ITEMS: usize = 100;
pub(super) const PAGE_ITEMS_MAX: usize = 500;

/// The most items of a listing that is sorted or has no pages: some tens of megabytes.
const ITEMS_MAX: usize = 100_000;

/// The most steps of a regular expression for all names: less than a second, and 600 for each of [`ITEMS_MAX`].
const FILTER_STEPS_MAX: usize = 1 << 26;

/// Regular expressions run on one blocking thread at a time.
static FILTERING: Semaphore = Semaphore::const_new(1);

/// A listing's query. As in RabbitMQ, only `page` turns on paging and the filter, regardless of `pagination`.
#[derive(Debug, Default)]
pub(super) struct Query {
    page: Option<Page>,
    filter: Filter,
    sorting: Option<Sorting>,
}

#[derive(Debug, Clone, Copy)]
struct Page {
    /// From 1.
    number: usize,
    size: usize,
}

/// Matches any part of a name, in any case.
#[derive(Debug, Default)]
enum Filter {
    #[default]
    All,
    /// In lower case.
    Text(String),
    Regex(Arc<Expression>),
}

/// A regular expression, which is compiled when it is first needed.
#[derive(Debug)]
struct Expression {
    pattern: String,
    compiled: OnceLock<Result<Regex, skein_node_service::Error>>,
}

/// Takes all items in their order.
pub(super) struct Listing<T> {
    query: Query,
    total_count: usize,
    filtered_count: usize,
    steps_left: usize,
    pub(super) items: Vec<T>,
}

impl Query {
    pub(super) fn parse(query: &str) -> Result<Self, Refusal> {
        let value = |parameter: &str| {
            let (_, value) = query
                .split('&')
                .filter_map(|pair| pair.split_once('='))
                .find(|(name, _)| *name == parameter)?;
            Some(percent_decode_str(&value.replace('+', " ")).decode_utf8_lossy().into_owned())
        };
        let sorting =
            Sorting::parse(value("sort").as_deref(), value("sort_reverse").as_deref() == Some("true"))?;
        let Some(number) = value("page") else { return Ok(Self { sorting, ..Self::default() }) };
        let size = value("page_size").unwrap_or_else(|| PAGE_ITEMS.to_string());
        let page = match (number.parse::<usize>(), size.parse::<usize>()) {
            (Ok(number @ 1..), Ok(size @ 1..=PAGE_ITEMS_MAX)) => Page { number, size },
            _ => {
                let reason = format!("Invalid pagination parameters: page number {number}, page size {size}");
                return Err(Refusal::bad_request("invalid_pagination_parameters", &reason));
            }
        };
        let filter = match value("name") {
            None => Filter::All,
            Some(name) if value("use_regex").as_deref() == Some("true") => {
                Filter::Regex(Arc::new(Expression {
                    pattern: format!("(?i){name}"),
                    compiled: OnceLock::new(),
                }))
            }
            Some(name) => Filter::Text(name.to_lowercase()),
        };
        Ok(Self { page: Some(page), filter, sorting })
    }
}

impl Page {
    const fn has(self, index: usize) -> bool {
        index / self.size == self.number - 1
    }
}

impl<T> Listing<T> {
    pub(super) const fn new(query: Query) -> Self {
        Self { query, total_count: 0, filtered_count: 0, steps_left: FILTER_STEPS_MAX, items: Vec::new() }
    }

    /// Counts the next items, and returns those that belong in `items`.
    pub(super) async fn admit<I>(
        &mut self,
        next: Vec<I>,
        name_of: fn(&I) -> &str,
    ) -> Result<Vec<I>, Refusal> {
        let names = next.iter().map(name_of);
        let matches = match &self.query.filter {
            Filter::All => vec![true; next.len()],
            Filter::Text(text) => names.map(|name| name.to_lowercase().contains(text.as_str())).collect(),
            Filter::Regex(expression) => {
                let (expression, names) = (Arc::clone(expression), names.map(str::to_owned).collect());
                expression.filter(names, &mut self.steps_left).await?
            }
        };
        let mut admitted = Vec::new();
        for (item, matches) in next.into_iter().zip(matches) {
            admitted.extend(self.count(matches)?.then_some(item));
        }
        Ok(admitted)
    }

    fn count(&mut self, matches: bool) -> Result<bool, Refusal> {
        self.total_count += 1;
        let index = self.filtered_count;
        self.filtered_count += usize::from(matches);
        match self.query.page.filter(|_| self.query.sorting.is_none()) {
            Some(page) => Ok(matches && page.has(index)),
            None if index < ITEMS_MAX || !matches => Ok(matches),
            None => {
                let reason =
                    format!("there are more than {ITEMS_MAX} items; ask for a page, without sorting");
                Err(Refusal::bad_request("bad_request", &reason))
            }
        }
    }

    /// Returns the answer, with these values for its items. Only one of them is in memory as a tree at a time.
    pub(super) fn to_json(&self, values: impl Iterator<Item = Value>) -> Result<String, Refusal> {
        self.rows_to_json(values.map(|value| self.row(&value)))
    }

    /// Returns an item in the form that takes the least memory.
    pub(super) fn row(&self, value: &Value) -> Row {
        Row::new(value, self.query.sorting.as_ref())
    }

    pub(super) fn rows_to_json(&self, rows: impl Iterator<Item = Row>) -> Result<String, Refusal> {
        let Some(sorting) = &self.query.sorting else { return self.answer(rows) };
        let mut rows = Vec::from_iter(rows);
        sorting.sort(&mut rows);
        let of_page = rows
            .into_iter()
            .enumerate()
            .filter(|(index, _)| self.query.page.is_none_or(|page| page.has(*index)));
        self.answer(of_page.map(|(_, row)| row))
    }

    fn answer(&self, rows: impl Iterator<Item = Row>) -> Result<String, Refusal> {
        let (mut items, mut item_count) = (String::new(), 0);
        for row in rows {
            items.push_str(if item_count == 0 { "" } else { "," });
            items.push_str(&row.json);
            item_count += 1;
        }
        let Some(Page { number, size }) = self.query.page else { return Ok(format!("[{items}]")) };
        let (total_count, filtered_count) = (self.total_count, self.filtered_count);
        let page_count = filtered_count.div_ceil(size);
        if number > page_count.max(1) {
            let reason =
                format!("Page out of range, page: {number} page size: {size}, len: {filtered_count}");
            return Err(Refusal::bad_request("page_out_of_range", &reason));
        }
        Ok(format!(
            "{{\"filtered_count\":{filtered_count},\"item_count\":{item_count},\"items\":[{items}],\"page\":{number},\
             \"page_count\":{page_count},\"page_size\":{size},\"total_count\":{total_count}}}"
        ))
    }
}

impl Expression {
    /// Returns for each name whether it matches.
    async fn filter(
        self: Arc<Self>,
        names: Vec<String>,
        steps_left: &mut usize,
    ) -> Result<Vec<bool>, Refusal> {
        let (permit, mut left) = (FILTERING.acquire().await, *steps_left);
        let filtering = tasks::spawn_blocking(move || {
            // Held here, because the work goes on if the client leaves.
            let _permit = permit;
            let compiled = self.compiled.get_or_init(|| Regex::new(&self.pattern));
            let regex = compiled.as_ref().map_err(|error| error.message().to_owned())?;
            let matches: Option<Vec<_>> =
                names.iter().map(|name| regex.is_match_within(name, &mut left)).collect();
            Ok::<_, String>((
                matches.ok_or("the regular expression takes too many steps; simplify it")?,
                left,
            ))
        });
        let filtered = filtering.await.map_err(|_| Refusal::unavailable("the node is stopping"))?;
        let (matches, left) = filtered.map_err(|why| Refusal::bad_request("bad_request", &why))?;
        *steps_left = left;
        Ok(matches)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[tokio::main(flavor = "current_thread")]
    async fn listed(query: &str) -> Result<Value, Refusal> {
        let mut listing = Listing::new(Query::parse(query)?);
        listing.items = listing.admit(vec!["a 1", "a 2", "A+3", "b"], |name| name).await?;
        Ok(serde_json::from_str(&listing.to_json(listing.items.iter().map(|name| json!(name)))?).unwrap())
    }

    #[test]
    fn only_a_page_is_filtered() {
        assert_eq!(listed("name=b&pagination=true").unwrap(), json!(["a 1", "a 2", "A+3", "b"]));
        let second = json!({
            "items": ["A+3"], "item_count": 1, "filtered_count": 3, "total_count": 4,
            "page": 2, "page_count": 2, "page_size": 2,
        });
        assert_eq!(listed("page=2&use_regex=true&pagination=false&name=%5Ea&page_size=2").unwrap(), second);
        assert_eq!(listed("page=1&name=a+").unwrap()["items"], json!(["a 1", "a 2"]));
        assert_eq!(listed("page=1&name=a%2B").unwrap()["items"], json!(["A+3"]));
        assert_eq!(listed("page=1&name=none").unwrap()["page_count"], 0);
    }

    #[tokio::test]
    async fn all_items_are_sorted_before_they_are_paged() {
        for (query, expected) in [
            ("sort=stats.count", "d b c a"),
            ("sort=stats.count&sort_reverse=true", "a c b d"),
            ("sort=kind,stats.count", "c a d b"),
            ("sort_reverse=true", "d c b a"),
            ("sort=unknown", "a b c d"),
            ("sort=stats.count&page=2&page_size=3", "a"),
            ("sort=stats.count&sort_reverse=true&page=1&page_size=1&use_regex=true&name=[bc]", "c"),
        ] {
            let all = [
                ("a", "x", json!(10)),
                ("b", "y", json!(9)),
                ("c", "x", json!(9.5)),
                ("d", "y", Value::Null),
            ];
            let mut listing = Listing::<()>::new(Query::parse(query).unwrap());
            let admitted = listing.admit(all.into(), |(name, ..)| name).await.unwrap();
            let values = admitted.iter().map(
                |(name, kind, count)| json!({ "name": name, "kind": kind, "stats": { "count": count } }),
            );
            let answer: Value = serde_json::from_str(&listing.to_json(values).unwrap()).unwrap();
            let items = answer.get("items").unwrap_or(&answer).as_array().unwrap();
            assert_eq!(
                Vec::from_iter(items.iter().map(|item| item["name"].as_str().unwrap())).join(" "),
                expected,
                "{query}"
            );
        }
    }

    #[test]
    fn bad_parameters_are_refused() {
        for (query, error) in [
            ("sort=a,b,c,d,e,f,g,h,i", "more than 8 fields"),
            ("page=0", "invalid_pagination_parameters"),
            ("page=x", "invalid_pagination_parameters"),
            ("page=1&page_size=501", "invalid_pagination_parameters"),
            ("page=18446744073709551615", "page_out_of_range"),
            ("page=1&use_regex=true&name=(", "bad_request"),
            (r"page=1&use_regex=true&name=(|){30}\1x", "too many steps"),
        ] {
            let refusal = format!("{:?}", listed(query).unwrap_err());
            assert!(refusal.contains(error), "{query}: {refusal}");
        }
    }
}
