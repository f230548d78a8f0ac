//! Checks that every test named in `docs/contribute/guarantees.md` exists.

use super::Finding;
use crate::repository::Repository;

const PAGE: &str = "docs/contribute/guarantees.md";

pub(super) fn check(repository: &Repository, findings: &mut Vec<Finding>) {
    let Some(page) = repository.files.iter().find(|file| file.path == PAGE) else { return };
    for (number, line) in (1..).zip(page.text.lines()).filter(|(_, line)| line.starts_with('|')) {
        for (module, name) in line.split('`').skip(1).step_by(2).filter_map(|code| code.rsplit_once("::")) {
            let (file, function) = (format!("/{}.rs", module.replace("::", "/")), format!("fn {name}("));
            if !repository
                .files
                .iter()
                .any(|found| found.path.ends_with(&file) && found.text.contains(&function))
            {
                let what =
                    format!("there is no test {module}::{name}: name the one that holds this guarantee now");
                findings.push(Finding::new(PAGE, number, "guarantee", what));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_a_test_that_was_renamed_or_moved() {
        let page =
            "| 1 | `a::b::kept`, `limit` |\n| 2 | `a::b::renamed` |\n| 3 | `c::kept` |\n`Client::prose`\n";
        let mut findings = Vec::new();
        check(&Repository::of(&[(PAGE, page), ("src/a/b.rs", "fn kept() {}")]), &mut findings);
        assert_eq!(findings.iter().map(|finding| finding.line).collect::<Vec<_>>(), [2, 3]);
    }
}
