//! Tests use this to limit a node's memory, with a cgroup below that of the test.

use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    path::PathBuf,
    process,
    sync::atomic::{AtomicU32, Ordering},
};

use anyhow::Result;
use skein_cluster_tests::{cluster::Cluster, process::node_binary, wait};

/// A cgroup, which is removed when this is dropped.
pub(super) struct Cgroup(PathBuf);

impl Cgroup {
    /// `None` if the machine does not delegate the memory controller to this process.
    pub(super) fn create(limit_bytes: u64) -> Option<Self> {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let name = format!("skein-{}-{}", process::id(), COUNT.fetch_add(1, Ordering::Relaxed));
        fs::read_to_string("/proc/self/cgroup").ok()?.lines().find_map(|line| {
            let (mount, own, limit) = match line.split_once(':')?.1.split_once(':')? {
                ("memory", own) => ("/sys/fs/cgroup/memory", own, "memory.limit_in_bytes"),
                ("", own) => ("/sys/fs/cgroup", own, "memory.max"),
                _ => return None,
            };
            let parent = PathBuf::from(format!("{mount}{own}"));
            (parent.join("cgroup.procs").exists() && fs::create_dir(parent.join(&name)).is_ok())
                .then_some(())?;
            let cgroup = Self(parent.join(&name));
            fs::write(cgroup.0.join(limit), limit_bytes.to_string()).ok().map(|()| cgroup)
        })
    }

    /// Restarts node 1 inside the cgroup: a node reads its limit when it starts.
    pub(super) async fn restart_within(&self, cluster: &mut Cluster) -> Result<()> {
        let (script, procs) = (cluster.dir().join("capped"), self.0.join("cgroup.procs"));
        fs::write(&script, format!("#!/bin/sh\necho $$ > {procs:?} && exec {:?} \"$@\"\n", node_binary()?))?;
        fs::set_permissions(&script, fs::Permissions::from_mode(0o755))?;
        cluster.kill(1)?;
        // The script is busy for a moment if another test forked while it was being written.
        let limit = std::time::Duration::from_secs(10);
        wait::until("the script", limit, async || cluster.set_program(1, Some(&script))).await?;
        cluster.restart(1)?;
        cluster.wait_ready().await
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        // The node has ended by now.
        let _ = fs::remove_dir(&self.0);
    }
}
