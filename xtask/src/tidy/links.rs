//! Checks that relative links in the documentation lead to existing files.

use super::Finding;
use crate::{markdown, repository::Repository};

pub(super) fn check(repository: &Repository, findings: &mut Vec<Finding>) {
    for file in repository.files.iter().filter(|file| file.path.ends_with(".md")) {
        for link in markdown::links(file) {
            if !link.path.is_some_and(|path| path.is_empty() || repository.paths.contains(&path)) {
                let what =
                    format!("{} leads nowhere: correct the link or add the file", &file.text[link.span]);
                findings.push(Finding::new(&file.path, link.line, "link", what));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn findings(text: &str) -> usize {
        let repository = Repository::of(&[("docs/a.md", text), ("docs/b.md", ""), ("README.md", "")]);
        let mut findings = Vec::new();
        check(&repository, &mut findings);
        findings.len()
    }

    #[test]
    fn finds_only_links_that_lead_nowhere() {
        let cases = [
            ("[b](b.md) [r](../README.md) [d](../docs/) [a](#top) [b](b.md#part \"title\")", 0),
            ("[w](https://example.org/x.md) [m](mailto:a@example.org) [root](/README.md)", 0),
            ("[c](c.md)", 1),
            ("[b](b.md) and [c](c.md#x) and [d](../../d.md)", 2),
            ("```\n[c](c.md)\n```", 0),
        ];
        for (text, count) in cases {
            assert_eq!(findings(text), count, "{text}");
        }
    }
}
