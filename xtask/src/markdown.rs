//! Finds the relative links of Markdown pages.

use std::ops::Range;

use crate::repository::File;

/// A link from one file of the repository to another.
pub(crate) struct Link {
    /// The line, counted from 1.
    pub(crate) line: usize,
    /// Where the target stands in the page's text, without its anchor.
    pub(crate) span: Range<usize>,
    /// The target's path from the root of the repository; `None` if it leads out of the repository.
    pub(crate) path: Option<String>,
}

/// Returns a page's relative links in order, except those in code blocks.
pub(crate) fn links(page: &File) -> Vec<Link> {
    let (mut links, mut line_start, mut in_code) = (Vec::new(), 0, false);
    for (line, text) in (1..).zip(page.text.split_inclusive('\n')) {
        in_code ^= text.trim_start().starts_with("```");
        for (column, opening) in text.match_indices("](").filter(|_| !in_code) {
            let start = line_start + column + opening.len();
            let target = page.text[start..].split([')', ' ', '#', '\n']).next().unwrap_or_default();
            if !target.is_empty() && !target.contains(':') {
                links.push(Link {
                    line,
                    span: start..start + target.len(),
                    path: resolve(&page.path, target),
                });
            }
        }
        line_start += text.len();
    }
    links
}

fn resolve(from: &str, target: &str) -> Option<String> {
    let (folder, target) = match target.strip_prefix('/') {
        Some(target) => ("", target),
        None => (from.rsplit_once('/').map_or("", |(folder, _)| folder), target),
    };
    let mut parts: Vec<&str> = Vec::new();
    for part in folder.split('/').chain(target.split('/')) {
        match part {
            "" | "." => {}
            ".." => {
                parts.pop()?;
            }
            part => parts.push(part),
        }
    }
    Some(parts.join("/"))
}
