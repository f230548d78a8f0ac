//! Writes the files that a release publishes, and tests the chart and the image on Kubernetes.

use std::{
    env, fs,
    path::{self, Path, PathBuf},
    process::{Command, ExitCode},
};

use anyhow::{Context as _, Result, bail, ensure};

use crate::{
    ci::NO_SKIP_VARIABLE,
    pgo, repository, site,
    upgrade::{exit_code, succeed, target_dir},
};

const VERSION: &str = env!("CARGO_PKG_VERSION");
const PROGRAMS: [&str; 2] = ["skein-node", "skein"];
const CHART: &str = "deploy/helm/skein";

/// Writes `dist` in the target directory, from a profile-guided build or from the programs in a directory.
pub(crate) fn write(root: &Path, programs: Option<&str>) -> Result<ExitCode> {
    ensure!(cfg!(target_os = "linux"), "the image needs programs for Linux; run this there");
    // The directory is renamed to `dist` only when all files are written.
    let (dist, work) = (target_dir()?.join("dist"), target_dir()?.join("dist-work"));
    for dir in [&dist, &work].into_iter().filter(|dir| dir.exists()) {
        fs::remove_dir_all(dir)?;
    }
    let out = work.join("out");
    fs::create_dir_all(&out)?;

    // These come before the build, so that a missing tool shows at once.
    output(Command::new("helm").arg("package").arg(root.join(CHART)).arg("--destination").arg(&out))?;
    let wheel = ["-m", "pip", "wheel", "--no-deps", "--wheel-dir"];
    output(Command::new("python3").args(wheel).arg(&out).arg(root.join("client/python")))?;
    let (pages, manual) = (format!("skein-{VERSION}-manual"), format!("skein-{VERSION}-manual.tar.gz"));
    fs::rename(site::build(root)?, work.join(&pages))?;
    succeed(tar(&work, 0).arg("-czf").arg(out.join(&manual)).arg(pages))?;

    let files = work.join("image");
    succeed(Command::new(root.join("deploy/image-files.sh")).arg(built(root, programs)?).arg(&files))?;
    let name = format!("skein-{VERSION}-linux-{}", env::consts::ARCH);
    let (archive, image) = (format!("{name}.tar.gz"), format!("{name}-image.tar.gz"));
    lay_out_archive(root, &files.join("root/bin"), &work.join(&name))?;
    succeed(tar(&work, 0).arg("-czf").arg(out.join(&archive)).arg(&name))?;
    write_image(root, &files, &out.join(&image))?;

    // The files are listed by name, so that a chart or a wheel of another version is an error.
    let (chart, wheel) = (format!("skein-{VERSION}.tgz"), format!("skein_client-{VERSION}-py3-none-any.whl"));
    let sums =
        output(Command::new("sha256sum").args([archive, image, chart, wheel, manual]).current_dir(&out))?;
    fs::write(out.join("SHA256SUMS"), &sums)?;
    fs::rename(&out, &dist)?;
    fs::remove_dir_all(&work)?;
    print!("{}:\n{sums}", dist.display());
    Ok(ExitCode::SUCCESS)
}

/// Writes the release, and runs it on a Kubernetes cluster of its own.
pub(crate) fn kubernetes(root: &Path, programs: Option<&str>) -> Result<ExitCode> {
    let script = root.join("cluster-tests/kubernetes/run.sh");
    let missing = output(Command::new(&script).arg("--missing"))?;
    if !missing.is_empty() {
        return skip(&format!("the test on Kubernetes needs {}", missing.trim().replace('\n', ", ")));
    }
    write(root, programs)?;
    exit_code(Command::new(script).arg(target_dir()?.join("dist")))
}

/// Lints the chart and the scripts, and checks that the plain manifests are current.
pub(crate) fn lint(root: &Path) -> Result<ExitCode> {
    if ["helm", "shellcheck"].iter().any(|tool| Command::new(tool).arg("--help").output().is_err()) {
        return skip("the lints of deploy/ need helm and shellcheck");
    }
    output(Command::new("helm").args(["lint", "--strict"]).arg(root.join(CHART)))?;
    succeed(Command::new(root.join("deploy/helm/render.sh")).arg("--check"))?;
    let scripts = repository::read(root)?.paths.into_iter().filter(|path| path.ends_with(".sh"));
    exit_code(Command::new("shellcheck").args(scripts).current_dir(root))
}

/// Returns the directory of the programs, after building them if none is given.
fn built(root: &Path, given: Option<&str>) -> Result<PathBuf> {
    let dir = match given {
        Some(given) => path::absolute(given)?,
        None => pgo::build_programs(root, None)?,
    };
    for program in PROGRAMS {
        let version = output(Command::new(dir.join(program)).arg("--version"))?;
        ensure!(
            version.split_whitespace().any(|word| word == VERSION),
            "{} is not {VERSION}",
            version.trim()
        );
    }
    Ok(dir)
}

fn lay_out_archive(root: &Path, programs: &Path, dir: &Path) -> Result<()> {
    fs::create_dir(dir)?;
    let texts = ["LICENSE", "CHANGELOG.md", "deploy/node.example.toml", "deploy/systemd/skein-node.service"];
    let (programs, texts) = (PROGRAMS.map(|name| programs.join(name)), texts.map(|name| root.join(name)));
    succeed(Command::new("cp").args(programs).args(texts).arg(dir))
}

/// Writes the Dockerfile's stage `prebuilt` in the format of `docker save`, without needing a container engine.
fn write_image(root: &Path, files: &Path, image: &Path) -> Result<()> {
    let architecture = match env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => bail!("images are written for x86_64 and aarch64, not {other}"),
    };
    fs::create_dir_all(files.join("root/var/lib"))?;
    succeed(tar(files, 0).args(["-cf", "layer.tar", "-C", "root", "."]))?;
    succeed(tar(files, 10001).args(["-rf", "layer.tar", "--transform=s,^data,./var/lib,", "data/skein"]))?;
    let sum = output(Command::new("sha256sum").arg("layer.tar").current_dir(files))?;
    let (digest, _) = sum.split_once(' ').context("sha256sum printed no digest")?;
    let config = image_config(&fs::read_to_string(root.join("deploy/Dockerfile"))?)?;
    let layers = format!(r#"{{"type":"layers","diff_ids":["sha256:{digest}"]}}"#);
    fs::write(
        files.join("config.json"),
        format!(r#"{{"architecture":"{architecture}","os":"linux","config":{config},"rootfs":{layers}}}"#),
    )?;
    fs::write(
        files.join("manifest.json"),
        format!(r#"[{{"Config":"config.json","RepoTags":["skein:{VERSION}"],"Layers":["layer.tar"]}}]"#),
    )?;
    succeed(tar(files, 0).arg("-czf").arg(image).args(["manifest.json", "config.json", "layer.tar"]))
}

/// Translates the first stage of a Dockerfile into JSON.
fn image_config(dockerfile: &str) -> Result<String> {
    let instructions = dockerfile.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let stage = instructions.skip(1).take_while(|line| !line.starts_with("FROM "));
    let fields = stage.map(|line| match line.split_once(' ') {
        Some(("USER", user)) => Ok(format!(r#""User":"{user}""#)),
        Some(("ENTRYPOINT", list)) => Ok(format!(r#""Entrypoint":{list}"#)),
        Some(("CMD", list)) => Ok(format!(r#""Cmd":{list}"#)),
        Some(("EXPOSE", ports)) => {
            let ports: Vec<_> = ports.split(' ').map(|port| format!(r#""{port}/tcp":{{}}"#)).collect();
            Ok(format!(r#""ExposedPorts":{{{}}}"#, ports.join(",")))
        }
        _ => bail!("dist cannot translate this line of the Dockerfile: {line}"),
    });
    Ok(format!(r#"{{"Env":["PATH=/bin"],{}}}"#, fields.collect::<Result<Vec<_>>>()?.join(",")))
}

/// Returns a `tar` command that makes reproducible archives: they depend on neither the user nor the time.
fn tar(dir: &Path, owner: u32) -> Command {
    let mut tar = Command::new("tar");
    tar.args(["--sort=name", "--mtime=2000-01-01T00:00Z", "--mode=a+rX", "--numeric-owner"]);
    tar.args([format!("--owner={owner}"), format!("--group={owner}")]).current_dir(dir);
    tar
}

fn output(command: &mut Command) -> Result<String> {
    let ran = command.output().with_context(|| format!("cannot run {}", command.get_program().display()))?;
    let [stdout, stderr] = [&ran.stdout, &ran.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    ensure!(ran.status.success(), "{command:?} ended with {}:\n{stdout}{stderr}", ran.status);
    Ok(stdout.into_owned())
}

fn skip(why: &str) -> Result<ExitCode> {
    ensure!(env::var_os(NO_SKIP_VARIABLE).is_none(), "{NO_SKIP_VARIABLE} is set, but {why}");
    println!("skipped: {why}");
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_packages_the_chart_and_the_changelog_have_the_version_of_the_programs() {
        for (path, text) in [
            ("client/python/src/skein/__init__.py", format!("__version__ = \"{VERSION}\"")),
            ("client/typescript/package.json", format!("\"version\": \"{VERSION}\"")),
            ("deploy/helm/skein/Chart.yaml", format!("version: {VERSION}\nappVersion: {VERSION}\n")),
            ("CHANGELOG.md", format!("\n## {VERSION}")),
        ] {
            let file =
                fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)).unwrap();
            assert!(file.contains(&text), "{path} lacks {text:?}");
        }
    }

    #[test]
    fn the_image_has_every_setting_of_the_dockerfile() {
        let config = image_config(include_str!("../../deploy/Dockerfile")).unwrap();
        assert!(config.contains(r#""User":"10001:10001","ExposedPorts":{"5672/tcp":{},"#), "{config}");
        assert!(config.ends_with(r#""Cmd":["run", "--config", "/etc/skein/node.toml"]}"#), "{config}");
        assert!(image_config("FROM scratch\nENV A=b").unwrap_err().to_string().ends_with("ENV A=b"));
    }
}
