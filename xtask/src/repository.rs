//! Reads the files of the repository, once for all rules.

use std::{collections::BTreeSet, fs, path::Path, process::Command};

use anyhow::{Context, Result, ensure};

/// The files that git tracks, or would track after `git add --all`.
pub(crate) struct Repository {
    /// The text files, in the order of their paths.
    pub(crate) files: Vec<File>,
    /// The paths of all files, text or not, and of the folders that contain them.
    pub(crate) paths: BTreeSet<String>,
}

/// One text file.
pub(crate) struct File {
    /// The path from the root of the repository, with `/` between the parts.
    pub(crate) path: String,
    /// The contents.
    pub(crate) text: String,
}

impl File {
    /// Whether it is Rust source.
    pub(crate) fn is_rust(&self) -> bool {
        self.path.ends_with(".rs")
    }
}

/// Reads the files that git knows about, so that build output never counts.
pub(crate) fn read(root: &Path) -> Result<Repository> {
    let output = Command::new("git")
        .args(["ls-files", "-z", "--cached", "--others", "--exclude-standard"])
        .current_dir(root)
        .output()
        .context("cannot run git to list the files")?;
    ensure!(output.status.success(), "git ls-files: {}", String::from_utf8_lossy(&output.stderr).trim());
    let listed = String::from_utf8(output.stdout).context("a path is not UTF-8")?;

    let mut repository = Repository { files: Vec::new(), paths: BTreeSet::new() };
    // Sorted and deduplicated: git lists a file once per stage while a merge is under way.
    for path in listed.split_terminator('\0').collect::<BTreeSet<_>>() {
        // The file is deleted but the deletion is not staged yet, or it is a dangling symlink.
        let Ok(bytes) = fs::read(root.join(path)) else {
            continue;
        };
        repository.add_path(path);
        if let Ok(text) = String::from_utf8(bytes) {
            repository.files.push(File { path: path.to_owned(), text });
        }
    }
    Ok(repository)
}

impl Repository {
    fn add_path(&mut self, path: &str) {
        self.paths.insert(path.to_owned());
        for (end, _) in path.match_indices('/') {
            self.paths.insert(path[..end].to_owned());
        }
    }

    /// Returns a repository of these files, to test rules with.
    #[cfg(test)]
    pub(crate) fn of(files: &[(&str, &str)]) -> Self {
        let mut repository = Self { files: Vec::new(), paths: BTreeSet::new() };
        for (path, text) in files {
            repository.add_path(path);
            repository.files.push(File { path: (*path).to_owned(), text: (*text).to_owned() });
        }
        repository
    }
}
