//! Rolls a loaded cluster from a release to this version, or writes a fixture. `cargo xtask upgrade` and
//! `cargo xtask fixture` build the programs and run this.
#![expect(clippy::print_stdout, reason = "a command line program talks to its terminal")]

mod load;
mod roll;

use std::path::PathBuf;

use anyhow::Result;
use clap::Parser;
use skein_cluster_tests::{fixture, process::Programs};

/// Tests upgrades.
#[derive(Parser)]
enum Arguments {
    /// Rolls a cluster from the old programs to the new ones, under the load of the old command line.
    Roll {
        /// The directory with the skein-node and skein of a version that has a lower feature level.
        old: PathBuf,
        /// The directory with the programs to upgrade to.
        new: PathBuf,
    },
    /// Writes a data directory and its transcript into a folder of cluster-tests/fixtures.
    Fixture {
        /// The folder's name, such as level-3.
        name: String,
        /// The directory with the skein-node and skein that write it.
        programs: PathBuf,
    },
}

#[tokio::main(flavor = "multi_thread")]
async fn main() -> Result<()> {
    let run = async {
        match Arguments::parse() {
            Arguments::Roll { old, new } => roll::run(Programs::in_dir(&old)?, Programs::in_dir(&new)?).await,
            Arguments::Fixture { name, programs } => {
                let folder = fixture::directory().join(name);
                fixture::write(&folder, &Programs::in_dir(&programs)?).await?;
                println!("written: {}", folder.display());
                Ok(())
            }
        }
    };
    // Dropping the run ends its processes and removes what it created.
    tokio::select! {
        ended = Box::pin(run) => ended,
        _ = tokio::signal::ctrl_c() => anyhow::bail!("interrupted"),
    }
}
