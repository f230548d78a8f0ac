//! Tests that the data directories in `fixtures/`, which earlier versions wrote, are read in full.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use skein_cluster_tests::{fixture, process::Programs};

#[tokio::test(flavor = "multi_thread")]
async fn data_of_every_format_is_read_in_full() -> Result<()> {
    let programs = Programs::of_this_build()?;
    let mut opened = Vec::new();
    for entry in fs::read_dir(fixture::directory())? {
        let path = entry?.path();
        let is_archive = path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("archive-"));
        if path.is_dir() && !is_archive {
            fixture::compare(&path, &programs).await.with_context(|| path.display().to_string())?;
            opened.push(path);
        }
    }
    ensure!(opened.iter().any(|path| path.ends_with("format-1")), "only {opened:?} were opened");
    Ok(())
}

/// The comparison is only useful if it detects missing or changed data.
#[tokio::test(flavor = "multi_thread")]
async fn a_fixture_that_lacks_what_its_transcript_has_is_noticed() -> Result<()> {
    let (original, copy) = (fixture::directory().join("format-1"), tempfile::tempdir()?);
    fs::copy(original.join("data.tar.gz"), copy.path().join("data.tar.gz"))?;
    let transcript = fs::read_to_string(original.join("transcript.json"))?;
    fs::write(copy.path().join("transcript.json"), transcript.replacen("\"urgent\"", "\"lost\"", 1))?;
    let noticed =
        fixture::compare(copy.path(), &Programs::of_this_build()?).await.err().context("it passed")?;
    ensure!(noticed.to_string().ends_with(".body is \"urgent\", and was \"lost\""), "{noticed:#}");
    Ok(())
}
