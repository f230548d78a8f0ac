//! Checks that the table of contents lists every page, and that users' pages leave out what only contributors need.

use std::collections::BTreeSet;

use super::Finding;
use crate::{markdown, repository::Repository, site::SUMMARY, upgrade::RELEASES};

const USERS_FOLDERS: [&str; 5] =
    ["docs/learn/", "docs/build-services/", "docs/operate/", "deploy/", "client/"];
const UPGRADING: &str = "docs/operate/upgrading.md";

pub(super) fn check(repository: &Repository, findings: &mut Vec<Finding>) {
    let Some(summary) = repository.files.iter().find(|file| file.path == SUMMARY) else { return };
    let listed: BTreeSet<_> = markdown::links(summary).into_iter().filter_map(|link| link.path).collect();
    let commits = RELEASES.map(|commit| &commit[..7]);
    let terms = [&["feature level", "xtask", "cluster-tests"][..], &commits].concat();
    for page in repository.files.iter().filter(|file| file.path.ends_with(".md") && file.path != SUMMARY) {
        let path = &page.path;
        if path.starts_with("docs/") && !listed.contains(path) {
            findings.push(Finding::new(path, 1, "manual", format!("add this page to {SUMMARY}")));
        }
        if path == UPGRADING || !USERS_FOLDERS.iter().any(|folder| path.starts_with(folder)) {
            continue;
        }
        for (number, line) in (1..).zip(page.text.to_lowercase().lines()) {
            for term in terms.iter().filter(|term| line.contains(*term)) {
                let what = format!("{term:?} belongs in {UPGRADING} or in docs/contribute");
                findings.push(Finding::new(path, number, "manual", what));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_unlisted_pages_and_contributors_terms() {
        let text = "# Title\nFeature level 7\nof fd72d02\n";
        let summary = (SUMMARY, "[a](learn/a.md) [u](operate/upgrading.md)");
        let files = [summary, ("docs/learn/a.md", text), (UPGRADING, text), ("docs/contribute/b.md", text)];
        let mut findings = Vec::new();
        check(&Repository::of(&files), &mut findings);
        let places: Vec<_> = findings.iter().map(|finding| (finding.path.as_str(), finding.line)).collect();
        assert_eq!(places, [("docs/learn/a.md", 2), ("docs/learn/a.md", 3), ("docs/contribute/b.md", 1)]);
    }
}
