//! `skein context`: saves connections under names, and chooses the current one.

mod file;

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, anyhow, ensure};
use clap::{Args, Subcommand};
use serde::Deserialize;
use serde_json::{Value, json};
use skein_client::{ConnectOptions, Secret, limits};
use skein_proto::names::DEFAULT_NAMESPACE;

pub(crate) use self::file::Contexts;
use crate::{
    connect::{self, ConnectArgs},
    output::{Output, table},
    secrets,
    text::command_line,
};

const ADD_EXAMPLES: &str = "\
Examples:
  skein context add dev --from cluster.json          as skein-node dev or init wrote it
  skein context add prod --servers mq1:7101,mq2:7101 --ca ca.pem --user ann --namespace shop
  skein context add ci --servers mq1:7101 --ca ca.pem --token-file token.txt

Saves the connection options and, without --from, the SKEIN_ variables. The first context becomes the current one.
The file is $SKEIN_CONTEXTS_FILE, or skein/contexts.toml in $XDG_CONFIG_HOME or ~/.config; only you can read it.";

#[derive(Debug, Subcommand)]
pub(crate) enum ContextCommand {
    /// Save servers, TLS settings, credentials and a namespace under a name.
    #[command(after_help = ADD_EXAMPLES)]
    Add(AddArgs),
    /// Make a context the current one, which commands use unless flags or variables say otherwise.
    Use {
        /// The context.
        #[arg(required_unless_present = "none")]
        name: Option<String>,
        /// Have no current context.
        #[arg(long, conflicts_with = "name")]
        none: bool,
    },
    /// List the contexts.
    List,
    /// Show a context, without its secrets.
    Show {
        /// The context [default: the current one]
        name: Option<String>,
    },
    /// Delete a context with its secrets.
    #[command(visible_alias = "rm", alias = "delete")]
    Remove {
        /// The context.
        name: String,
    },
}

#[derive(Debug, Args)]
pub(crate) struct AddArgs {
    /// The name of the new context.
    name: String,
    /// Take the servers, the CA and the user from this cluster.json.
    #[arg(long, value_name = "FILE")]
    from: Option<PathBuf>,
    /// Read the password from stdin.
    #[arg(long)]
    password_stdin: bool,
    /// Save no password: every command then asks for it.
    #[arg(long, conflicts_with = "password_stdin")]
    no_password: bool,
    /// Replace a context of this name.
    #[arg(long)]
    replace: bool,
}

/// The file that `skein-node dev` and `skein-node init` write.
#[derive(Deserialize)]
struct ClusterFile {
    nodes: Vec<NodeFile>,
    ca: Option<PathBuf>,
    user: Option<String>,
    password: Option<String>,
}

#[derive(Deserialize)]
struct NodeFile {
    grpc: String,
}

pub(crate) fn run(command: ContextCommand, connect: &ConnectArgs, output: &Output) -> anyhow::Result<()> {
    match command {
        ContextCommand::Add(args) => add(&args, connect, output)?,
        ContextCommand::Use { name, none: _ } => {
            Contexts::change(|contexts| {
                name.as_deref().map(|name| contexts.get(name)).transpose()?;
                contexts.current.clone_from(&name);
                Ok(())
            })?;
            output.result(&json!({ "context": name, "current": name.is_some() }), || match &name {
                Some(name) => format!("{name} is the current context"),
                None => "there is no current context".to_owned(),
            })?;
        }
        ContextCommand::List => list(&Contexts::load()?, output)?,
        ContextCommand::Show { name } => {
            let contexts = Contexts::load()?;
            let name = name.or_else(|| connect.context_name()).or_else(|| contexts.current.clone());
            let name = name.context("there is no current context; name one, or see `skein context list`")?;
            let options = contexts.get(&name)?;
            output.result(&value(&contexts, &name, &options), || text(&name, &options))?;
        }
        ContextCommand::Remove { name } => {
            Contexts::load()?.get(&name)?;
            output.confirm(&format!("Remove context {name:?} with the credentials that it has saved?"))?;
            Contexts::change(|contexts| contexts.get(&name).map(|_| contexts.remove(&name)))?;
            output
                .result(&json!({ "context": name, "removed": true }), || format!("removed context {name}"))?;
        }
    }
    Ok(())
}

fn add(args: &AddArgs, connect: &ConnectArgs, output: &Output) -> anyhow::Result<()> {
    let name = &args.name;
    ensure!(limits::is_valid_name(name), "a name has 1 to 255 bytes, and no control characters");
    let options = to_save(args, connect)?;
    let mut is_current = false;
    Contexts::change(|contexts| {
        ensure!(args.replace || contexts.get(name).is_err(), "context {name:?} exists; use --replace");
        if contexts.names().next().is_none() {
            contexts.current = Some(name.clone());
        }
        is_current = contexts.current() == Some(name);
        Ok(contexts.insert(name, options)?)
    })?;
    output.result(
        &json!({ "context": name, "added": true, "current": is_current }),
        || match is_current {
            true => format!("added context {name}; it is the current one"),
            false => {
                format!("added context {name}; switch to it: {}", command_line("skein context use", name, ""))
            }
        },
    )?;
    Ok(())
}

/// Returns the settings of a new context, once their files are known to be usable.
fn to_save(args: &AddArgs, connect: &ConnectArgs) -> anyhow::Result<ConnectOptions> {
    let mut options = match &args.from {
        Some(path) => {
            let (flags, mut file) = (connect.flags()?, read_cluster_file(path)?);
            file.password.take_if(|_| flags.user.is_some() && flags.user != file.user);
            connect::over(flags, file)
        }
        None => connect.given()?,
    };
    ensure!(!options.servers.is_empty(), "a context needs servers; use --servers or --from");
    if args.password_stdin {
        (options.password, options.token) = (Some(secrets::from_stdin()?), None);
    }
    if args.no_password {
        options.password = None;
    } else {
        connect::ask_for_password(&mut options)?;
    }
    let mut checked = options.clone();
    checked.user.take_if(|_| args.no_password);
    checked.builder()?;
    Ok(options)
}

fn read_cluster_file(path: &Path) -> anyhow::Result<ConnectOptions> {
    let bytes = fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
    // The parser's error may quote the password.
    let file: ClusterFile = serde_json::from_slice(&bytes).map_err(|error| {
        anyhow!(
            "{} is not a cluster.json of skein-node dev or init: see line {}",
            path.display(),
            error.line()
        )
    })?;
    let mut options = ConnectOptions::default();
    options.servers = file.nodes.into_iter().map(|node| node.grpc).collect();
    options.ca = file.ca.map(|ca| find_beside(path, &ca));
    (options.user, options.password) = (file.user, file.password.map(Secret::from));
    Ok(options)
}

/// Finds a file that `cluster_file` names, even if their directory was copied, or was written in a container.
fn find_beside(cluster_file: &Path, named: &Path) -> PathBuf {
    let as_named = cluster_file.with_file_name("").join(named);
    let beside = cluster_file.with_file_name(named.file_name().unwrap_or_default());
    if !as_named.exists() && beside.is_file() { beside } else { as_named }
}

fn list(contexts: &Contexts, output: &Output) -> anyhow::Result<()> {
    let mut rows =
        vec![["CONTEXT", "CURRENT", "SERVERS", "TLS", "LOGIN", "NAMESPACE"].map(str::to_owned).to_vec()];
    for name in contexts.names() {
        let options = contexts.get(name)?;
        if output.is_json() {
            output.line(&value(contexts, name, &options).to_string())?;
        }
        rows.push(vec![
            name.to_owned(),
            if contexts.current() == Some(name) { "*" } else { "" }.to_owned(),
            options.servers.join(","),
            if connect::uses_tls(&options) { "yes" } else { "no" }.to_owned(),
            login(&options),
            namespace(&options).to_owned(),
        ]);
    }
    if !output.is_json() {
        output.line(&table(&rows))?;
    }
    Ok(())
}

fn value(contexts: &Contexts, name: &str, options: &ConnectOptions) -> Value {
    json!({
        "context": name,
        "current": contexts.current() == Some(name),
        "servers": options.servers,
        "only_given_servers": options.only_given_servers,
        "tls": connect::uses_tls(options),
        "ca": options.ca,
        "cert": options.cert,
        "key": options.key,
        "tls_server_name": options.tls_server_name,
        "user": options.user,
        "has_password": options.password.is_some(),
        "has_token": options.token.is_some(),
        "namespace": namespace(options),
    })
}

fn text(name: &str, options: &ConnectOptions) -> String {
    let path = |path: &Option<PathBuf>| path.as_ref().map(|path| path.display().to_string());
    let only = if options.only_given_servers { " (only these)" } else { "" };
    let without_ca = if connect::uses_tls(options) { "the system's" } else { "none: plain text" };
    let rows = [
        ("context", Some(name.to_owned())),
        ("servers", Some(options.servers.join(",") + only)),
        ("CA", path(&options.ca).or_else(|| Some(without_ca.to_owned()))),
        ("server name", options.tls_server_name.clone()),
        ("certificate", path(&options.cert)),
        ("key", path(&options.key)),
        ("login", Some(login(options))),
        ("namespace", Some(namespace(options).to_owned())),
    ];
    table(
        &rows.into_iter().filter_map(|(name, value)| Some(vec![name.to_owned(), value?])).collect::<Vec<_>>(),
    )
}

fn login(options: &ConnectOptions) -> String {
    match options {
        ConnectOptions { token: Some(_), .. } => "token".to_owned(),
        ConnectOptions { user: Some(user), password: Some(_), .. } => format!("{user} (password saved)"),
        ConnectOptions { cert: Some(_), .. } => "certificate".to_owned(),
        ConnectOptions { user: Some(user), .. } => format!("{user} (password asked for)"),
        _ => "anonymous".to_owned(),
    }
}

fn namespace(options: &ConnectOptions) -> &str {
    options.namespace.as_deref().unwrap_or(DEFAULT_NAMESPACE)
}
