//! Records the Rust API and the schema of a release, so that later builds are checked against them.

use std::{
    fs::{self, OpenOptions},
    io::Write as _,
    path::Path,
    process::{Command, ExitCode, Stdio},
};

use anyhow::{Context as _, Result, ensure};

use crate::{suite, upgrade::target_dir};

const LISTINGS: &str = "node/tests/released_api";
const RECORDER: &str = "cluster-tests/released";
const RELEASED_SCHEMA: &str = "proto/build/released.txt";

/// Lists what this tree offers beyond the earlier releases, under the name of the new release. Hidden items are left
/// out, since they promise nothing.
pub(crate) fn record(root: &Path, release: &str) -> Result<ExitCode> {
    let (listings, target) = (root.join(LISTINGS), target_dir()?.join("lint"));
    let listing = listings.join(format!("{release}.txt"));
    ensure!(!listing.exists(), "{} exists, and a listing never changes", listing.display());

    let mut doc = suite::cargo();
    doc.args([
        "doc",
        "--locked",
        "--workspace",
        "--lib",
        "--no-deps",
        "--message-format=json-render-diagnostics",
    ]);
    doc.env("RUSTDOC", root.join(RECORDER).join("rustdoc-json")).env("CARGO_TARGET_DIR", &target);
    let messages = output(doc.current_dir(root))?;
    let unreleased = fs::read_to_string(schema_out_dir(&messages)?.join("unreleased.txt"))?;

    let mut recorder = Command::new("python3");
    recorder.arg("-B").arg(root.join(RECORDER).join("record_api.py")).arg(target.join("doc"));
    for entry in fs::read_dir(&listings)? {
        recorder.args(Some(entry?.path()).filter(|path| path.extension().is_some_and(|it| it == "txt")));
    }
    fs::write(&listing, output(&mut recorder)?)?;
    append(&listings.join("main.rs"), &format!("include!(\"{release}.txt\");\n"))?;
    append(&root.join(RELEASED_SCHEMA), &unreleased)?;
    Ok(ExitCode::SUCCESS)
}

/// Finds the output directory of skein-proto's build script in Cargo's messages.
fn schema_out_dir(messages: &str) -> Result<&Path> {
    let mut dirs =
        messages.lines().filter_map(|line| Some(line.split_once("\"out_dir\":\"")?.1.split_once('"')?.0));
    dirs.find(|dir| dir.contains("/build/skein-proto-")).map(Path::new).context("the schema was not built")
}

fn output(command: &mut Command) -> Result<String> {
    let ran = command.stderr(Stdio::inherit()).output().with_context(|| format!("cannot run {command:?}"))?;
    ensure!(ran.status.success(), "{command:?} ended with {}", ran.status);
    Ok(String::from_utf8(ran.stdout)?)
}

fn append(path: &Path, text: &str) -> Result<()> {
    Ok(OpenOptions::new().append(true).open(path)?.write_all(text.as_bytes())?)
}
