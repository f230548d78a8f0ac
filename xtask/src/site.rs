//! Builds the manual as a site with mdBook, and checks it.
//!
//! mdBook reads one folder, but some pages lie beside what they describe, and link to source files. So the pages and
//! their targets are first gathered in one place.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    process::{Command, ExitCode},
};

use anyhow::{Context as _, Result, ensure};

use crate::{
    console, markdown,
    outside::{self, Prerequisite},
    repository::{self, File},
    upgrade::{exit_code, succeed, target_dir},
};

/// The table of contents, which becomes the sidebar.
pub(crate) const SUMMARY: &str = "docs/SUMMARY.md";

const MDBOOK: Prerequisite<'_> = ("mdBook 0.5", &["mdbook", "--version"]);
const LYCHEE: Prerequisite<'_> = ("lychee", &["lychee", "--version"]);

/// Builds the site, and prints the path of its home page.
pub(crate) fn write(root: &Path) -> Result<ExitCode> {
    println!("{}", build(root)?.join("index.html").display());
    Ok(ExitCode::SUCCESS)
}

/// Builds the site, checks its links and anchors, and tries it in a browser.
pub(crate) fn check(root: &Path) -> Result<ExitCode> {
    if outside::lacks("site", &[MDBOOK, LYCHEE])? {
        return Ok(ExitCode::SUCCESS);
    }
    let site = build(root)?;
    let options = ["--offline", "--include-fragments", "--no-progress", "--root-dir"];
    succeed(Command::new("lychee").args(options).arg(&site).arg("**/*.html").current_dir(&site))?;
    if outside::lacks("the site's test in a browser", &[console::NODE, console::CHROMIUM])? {
        return Ok(ExitCode::SUCCESS);
    }
    console::install(root)?;
    let test = root.join("cluster-tests/manual/site.test.mjs");
    exit_code(Command::new("node").arg("--test").arg(test).env("SKEIN_SITE", site))
}

/// Builds the site in the target directory, and returns its folder.
pub(crate) fn build(root: &Path) -> Result<PathBuf> {
    let (book, site) = (target_dir()?.join("site-work"), target_dir()?.join("site"));
    if book.exists() {
        fs::remove_dir_all(&book)?;
    }
    gather(root, &book.join("src"))?;
    for entry in fs::read_dir(root.join("docs/site"))? {
        let entry = entry?;
        fs::copy(entry.path(), book.join(entry.file_name()))?;
    }
    let mut mdbook = Command::new("mdbook");
    mdbook.env("MDBOOK_BOOK__TITLE", concat!("Skein ", env!("CARGO_PKG_VERSION"))).env("MDBOOK_LOG", "warn");
    let ran = mdbook.arg("build").arg(&book).arg("--dest-dir").arg(&site).output();
    let ran = ran.context("cannot run mdbook; install it with `cargo install mdbook`")?;
    // A warning means that text is missing, such as a `<placeholder>` that was taken for HTML.
    ensure!(
        ran.status.success() && ran.stderr.is_empty(),
        "mdbook: {}",
        String::from_utf8_lossy(&ran.stderr)
    );
    fs::remove_dir_all(book)?;
    Ok(site)
}

/// Copies the table of contents, its pages, and the other files that they link to.
fn gather(root: &Path, into: &Path) -> Result<()> {
    let files = repository::read(root)?.files;
    let targets = |page| markdown::links(page).into_iter().filter_map(|link| link.path);
    let summary = files.iter().find(|file| file.path == SUMMARY).context("there is no table of contents")?;
    let listed: BTreeSet<_> = targets(summary).collect();
    let store = |path: &str, bytes: &[u8]| {
        let path = into.join(site_path(path));
        fs::create_dir_all(path.parent().unwrap_or(into))?;
        fs::write(path, bytes)
    };
    for page in files.iter().filter(|file| listed.contains(&file.path)).chain([summary]) {
        store(&page.path, relinked(page).as_bytes())?;
        for target in targets(page).filter(|target| !listed.contains(target)) {
            let link = format!("{} links to {target}", page.path);
            ensure!(!target.ends_with(".md"), "{link}, which is not in {SUMMARY}");
            store(&target, &fs::read(root.join(&target)).context(link)?)?;
        }
    }
    Ok(())
}

/// Returns a file's path in the site, whose root holds both `docs/` and the repository's root.
fn site_path(path: &str) -> &str {
    path.strip_prefix("docs/").unwrap_or(path)
}

/// Returns a page's text, with links that lead to the files' places in the site.
fn relinked(page: &File) -> String {
    let up = "../".repeat(site_path(&page.path).matches('/').count());
    let mut text = page.text.clone();
    for link in markdown::links(page).into_iter().rev() {
        if let Some(path) = link.path {
            text.replace_range(link.span, &format!("{up}{}", site_path(&path)));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_follow_their_targets_and_keep_their_anchors() {
        let relink = |path: &str, text: &str| relinked(&File { path: path.into(), text: text.into() });
        assert_eq!(
            relink("docs/learn/a.md", "é\n[b](b.md#x) [d](../../deploy/README.md)"),
            "é\n[b](../learn/b.md#x) [d](../deploy/README.md)"
        );
        assert_eq!(relink("CHANGELOG.md", "[a](docs/learn/a.md)"), "[a](learn/a.md)");
        let unchanged = "[top](#top) [web](https://example.org/docs/a.md)\n```go\nf[T](x)\n```\n";
        assert_eq!(relink("docs/learn/a.md", unchanged), unchanged);
    }
}
