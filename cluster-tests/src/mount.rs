//! Mounts a file system for each node, which can be filled or made to lose unsynced data without harming the machine.

use std::{
    fs::{self, File},
    io::Read as _,
    os::unix::{fs::MetadataExt as _, process::CommandExt as _},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use anyhow::{Context as _, Result, ensure};

/// Enough for a file system that is mounted only to see whether that works.
const TRIAL_BYTES: u64 = 16 << 20;

/// Freezes a file system, prints an empty line, and thaws it when standard input ends, as it does when the test is
/// killed. Ten minutes are more than any test may take.
const FREEZE: &str = r#"trap '' HUP INT PIPE TERM
fsfreeze --freeze "$0" || exit
echo
timeout --foreground --signal KILL 600 cat
exec fsfreeze --unfreeze "$0""#;

/// The kind of disk that stores a node's data.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum DiskKind {
    /// On the disk of the temporary directory, like everything else.
    #[default]
    Shared,
    /// In memory, and so small that it can be filled.
    Tmpfs {
        /// Its size.
        bytes: u64,
    },
    /// ext4 in a file. It can be frozen, or shut down, without affecting the machine.
    Ext4 {
        /// Its size. The file is sparse.
        bytes: u64,
    },
}

impl DiskKind {
    /// Returns why this machine, or the user who runs the tests, cannot have such file systems; `None` if they can.
    #[must_use]
    pub fn unavailable(self) -> Option<String> {
        let trial = match self {
            Self::Shared => return None,
            Self::Tmpfs { .. } => Self::Tmpfs { bytes: TRIAL_BYTES },
            Self::Ext4 { .. } => Self::Ext4 { bytes: TRIAL_BYTES },
        };
        let mounted = tempfile::tempdir()
            .context("cannot make a directory")
            .and_then(|dir| Ok((trial.mount(&dir.path().join("data"))?, dir)));
        mounted.err().map(|error| format!("{error:#}"))
    }

    /// Creates the directory `at` and mounts a file system of this kind there. Does nothing for [`DiskKind::Shared`],
    /// and returns `None`.
    ///
    /// # Errors
    /// When it cannot be mounted, because a program, support in the kernel, or a privilege is missing.
    pub fn mount(self, at: &Path) -> Result<Option<Mount>> {
        let (image, options) = match self {
            Self::Shared => return Ok(None),
            Self::Tmpfs { bytes } => (None, format!("size={bytes}")),
            Self::Ext4 { bytes } => (Some(image(at, bytes)?), "loop".to_owned()),
        };
        fs::create_dir(at).with_context(|| format!("cannot make {}", at.display()))?;
        // If mounting fails, this is dropped, and has nothing to undo.
        let mut mount = Mount { at: at.to_owned(), image, options, is_mounted: false };
        mount.mount()?;
        Ok(Some(mount))
    }
}

/// Creates a new ext4 file system in a file beside the directory, and returns the file's path.
fn image(at: &Path, bytes: u64) -> Result<PathBuf> {
    let image = at.with_extension("ext4");
    File::create(&image).and_then(|file| file.set_len(bytes)).context("cannot make an image")?;
    run(Command::new("mkfs.ext4").args(["-q", "-F", "-m", "0"]).arg(&image))?;
    Ok(image)
}

/// A mounted file system. Dropping it unmounts it, whatever happened; processes that use it must have ended.
#[derive(Debug)]
pub struct Mount {
    at: PathBuf,
    image: Option<PathBuf>,
    options: String,
    is_mounted: bool,
}

impl Mount {
    /// Unmounts the file system and mounts it again, as in a reboot.
    ///
    /// # Errors
    /// When a process uses it, when it cannot be mounted again, or when it is in memory, so that its contents would be
    /// lost.
    pub fn remount(&mut self) -> Result<()> {
        ensure!(self.image.is_some(), "{} is in memory and would be gone", self.at.display());
        self.unmount()?;
        // `ip netns exec` and containers of other tests copy all mounts. A copy would keep the old instance of the file
        // system alive, and the kernel would mount that again. Removing the directory detaches the copies.
        fs::remove_dir(&self.at)
            .and_then(|()| fs::create_dir(&self.at))
            .context("cannot renew the mount point")?;
        self.mount()
    }

    /// Blocks all writes to the file system until the result is dropped.
    pub(crate) fn freeze(&self) -> Result<Freeze> {
        let image = self.image.as_ref().context("only ext4 can be frozen")?;
        // In a directory where nothing is mounted, fsfreeze would freeze the machine's own disk.
        let is_own = self.is_mounted && fs::metadata(&self.at)?.dev() != fs::metadata(image)?.dev();
        ensure!(is_own, "{} is not mounted", self.at.display());
        let mut command = Command::new("sh");
        // In its own process group, the watchdog survives a signal to the test's group.
        command.args(["-c", FREEZE]).arg(&self.at).process_group(0);
        let watchdog = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut freeze = Freeze { watchdog: watchdog.context("cannot run sh")? };
        let output = freeze.watchdog.stdout.as_mut().context("its output is piped")?;
        output.read_exact(&mut [0]).context("fsfreeze failed")?;
        Ok(freeze)
    }

    /// Unmounts the file system and keeps its content for inspection: the image, or a copy in place of the directory.
    pub(crate) fn keep(mut self) -> Result<()> {
        if self.image.is_some() {
            return self.unmount();
        }
        let copy = self.at.with_extension("copy");
        run(Command::new("cp").args(["-a", "--sparse=always"]).arg(&self.at).arg(&copy))?;
        self.unmount()?;
        fs::remove_dir(&self.at).context("cannot remove what was mounted on")?;
        fs::rename(&copy, &self.at).context("cannot put the copy in its place")
    }

    fn mount(&mut self) -> Result<()> {
        let (kind, source) = match &self.image {
            Some(image) => ("ext4", image.as_path()),
            None => ("tmpfs", Path::new("skein-cluster-tests")),
        };
        run(Command::new("mount").args(["-t", kind, "-o", &self.options]).arg(source).arg(&self.at))?;
        self.is_mounted = true;
        Ok(())
    }

    fn unmount(&mut self) -> Result<()> {
        run(Command::new("umount").arg(&self.at))?;
        self.is_mounted = false;
        Ok(())
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        if self.is_mounted && self.unmount().is_err() {
            // A lazy unmount completes once no process uses it. There is no caller to report a failure to.
            let _ = run(Command::new("umount").arg("--lazy").arg(&self.at));
        }
    }
}

/// A frozen file system. Dropping this thaws it. Until then, a process that writes there cannot even be killed.
#[derive(Debug)]
pub(crate) struct Freeze {
    watchdog: Child,
}

impl Drop for Freeze {
    fn drop(&mut self) {
        // Waiting closes the watchdog's standard input. The watchdog reports a failure itself, on standard error.
        let _ = self.watchdog.wait();
    }
}

/// Runs a program to completion. If it fails, the error includes its standard error.
pub(crate) fn run(command: &mut Command) -> Result<()> {
    let program = command.get_program().to_string_lossy().into_owned();
    let output = command.stdin(Stdio::null()).output().with_context(|| format!("cannot run {program}"))?;
    let complaint = String::from_utf8_lossy(&output.stderr);
    let complaint = complaint.lines().map(str::trim).collect::<Vec<_>>().join(" ");
    ensure!(output.status.success(), "{program} failed ({}): {complaint}", output.status);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_that_fails_says_why() {
        let error = run(Command::new("sh").args(["-c", "echo no room >&2; exit 3"])).unwrap_err();
        let error = format!("{error:#}");
        assert!(error.contains("no room") && error.contains('3'), "{error}");
        assert!(run(&mut Command::new("skein-no-such-program")).is_err());
    }

    #[test]
    fn no_other_mount_namespace_keeps_a_file_system_alive_across_a_remount() {
        let kind = DiskKind::Ext4 { bytes: TRIAL_BYTES };
        if let Some(why) = kind.unavailable() {
            return crate::scenario::skip(&why);
        }
        let dir = tempfile::tempdir().unwrap();
        let at = dir.path().join("data");
        let mut mount = kind.mount(&at).unwrap().unwrap();
        let mut other = Command::new("unshare");
        other.args(["--mount", "sh", "-c", "echo; read line"]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut other = other.spawn().unwrap();
        other.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        let mounts = format!("/proc/{}/mounts", other.id());
        let has_copy = || fs::read_to_string(&mounts).unwrap().contains(at.to_str().unwrap());
        assert!(has_copy());
        mount.remount().unwrap();
        assert!(!has_copy());
        other.wait().unwrap();
    }

    #[test]
    fn mounts_are_gone_when_dropped_and_what_is_kept_stays() {
        let kind = DiskKind::Tmpfs { bytes: TRIAL_BYTES };
        if let Some(why) = kind.unavailable() {
            return crate::scenario::skip(&why);
        }
        let dir = tempfile::tempdir().unwrap();
        let at = dir.path().join("data");
        let mount = kind.mount(&at).unwrap().unwrap();
        fs::write(at.join("lost"), "lost").unwrap();
        drop(mount);
        assert_eq!(fs::read_dir(&at).unwrap().count(), 0);
        fs::remove_dir(&at).unwrap();

        let mount = kind.mount(&at).unwrap().unwrap();
        fs::write(at.join("kept"), "kept").unwrap();
        mount.keep().unwrap();
        assert_eq!(fs::read_to_string(at.join("kept")).unwrap(), "kept");
    }
}
