//! Administering with the command line: definitions, questions on a terminal, and a cluster with a dead node.

use std::{path::PathBuf, process::Stdio, time::Duration};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use skein_cluster_tests::{
    cluster::{Cluster, Setup},
    process::command_line_binary,
    wait,
};
use tokio::{io::AsyncWriteExt as _, process::Command, time};

const WAIT: Duration = Duration::from_secs(20);

#[tokio::test]
async fn definitions_are_applied_people_are_asked_and_dead_nodes_are_named() -> Result<()> {
    let program = command_line_binary()?;
    let mut cluster = Cluster::start_with(&Setup { shards: 2, ..Setup::patient() }).await?;
    let skein = Skein { program, servers: cluster.addresses().join(",") };
    Box::pin(a_cluster_exports_what_was_applied(&skein)).await?;
    Box::pin(only_a_terminal_is_asked(&skein)).await?;

    skein.succeed("cluster status --check", "").await?;
    cluster.kill(3)?;
    wait::until("node 3 to be named", WAIT, async || {
        let (has_succeeded, said) = skein.run("cluster status --check", "").await?;
        ensure!(!has_succeeded && said.contains("node 3 at "), "{said}");
        let said = skein.succeed("cluster wait", "").await?;
        ensure!(said.contains("but node 3 at "), "{said}");
        Ok(())
    })
    .await?;
    let (has_succeeded, said) = skein.run("cluster wait --healthy --timeout 0", "").await?;
    ensure!(!has_succeeded && said.contains("not healthy"), "{said}");
    Ok(())
}

async fn a_cluster_exports_what_was_applied(skein: &Skein) -> Result<()> {
    let queues = json!({
        "a": { "dead-letter-queue": "z", "lease": "1m", "redelivery-delay": "2h", "parking": "off" },
        "log": { "retention": "limits", "compaction": true, "partitions": 2, "partitioner": "murmur2",
            "kafka-config": { "flush.ms": "1" }, "groups": { "eu": { "filter": "key = eu" } } },
        "tasks": { "declared": { "arguments": { "x-max-priority": 3 } }, "groups": { "default": {} } },
        "z": { "dead-letter-route": "jobs", "priority-max": 0 },
    });
    let shop = json!({
        "max-queues": 10,
        "queues": queues,
        "topics": { "events": { "alternate": "z" }, "jobs": { "declared": { "type": "direct" } } },
        "bindings": [
            { "topic": "amq.topic", "to-topic": "jobs", "key": "#" },
            { "topic": "events", "queue": "log", "filter": "key = eu" },
            { "topic": "jobs", "queue": "tasks", "key": "resize" },
        ],
        "policies": { "short": { "pattern": "^tasks", "definition": { "max-length": 9 } } },
    });
    let users = json!({ "ann": { "max-queues": 1, "permissions": { "shop": { "consume": ["a"] } } } });
    let full = json!({ "version": 1, "namespaces": { "default": {}, "shop": shop }, "users": users });
    let empty = json!({ "version": 1, "namespaces": { "default": {} }, "users": {} });

    let mut wrong = full.clone();
    wrong["users"]["ann"]["permissions"]["nowhere"] = json!({ "consume": ["a"] });
    ensure!(!skein.run("definitions apply -", &wrong.to_string()).await?.0, "a namespace is missing");
    skein.succeed("definitions apply - --dry-run", &full.to_string()).await?;
    skein.exports(&empty).await?;

    skein.succeed("definitions apply -", &full.to_string()).await?;
    skein.exports(&full).await?;

    let queues = json!({
        "a": { "redelivery-delay": "1s" },
        "log": { "partitions": 3, "partitioner": "murmur2", "groups": { "eu": {} } },
    });
    let namespaces = json!({ "default": {}, "shop": { "queues": queues, "topics": { "events": {} } } });
    let less = json!({ "version": 1, "namespaces": namespaces, "users": { "ann": { "role": "monitor" } } });
    skein.succeed("definitions apply - --prune", &less.to_string()).await?;
    skein.exports(&less).await
}

async fn only_a_terminal_is_asked(skein: &Skein) -> Result<()> {
    skein.succeed("publish -n shop a", "one\ntwo\n").await?;
    let (has_succeeded, said) = skein.on_terminal("queue purge -n shop a", "n\n").await?;
    ensure!(!has_succeeded && said.contains("Delete all 2 messages of \"a\"? [y/N]"), "{said}");
    let (has_succeeded, said) = skein.on_terminal("queue purge -n shop a", "y\n").await?;
    ensure!(has_succeeded && said.contains("deleted 2 messages"), "{said}");
    let (has_succeeded, said) = skein.on_terminal("topic rm -n shop events --yes", "").await?;
    ensure!(has_succeeded && !said.contains("[y/N]"), "{said}");
    ensure!(skein.succeed("queue rm -n shop a", "n\n").await? == "deleted a\n");
    let (_, said) = skein.run("topic rm -n shop events", "").await?;
    ensure!(said.contains("nothing was deleted (TOPIC_NOT_FOUND)"), "{said}");
    Ok(())
}

struct Skein {
    program: PathBuf,
    servers: String,
}

impl Skein {
    /// Listings may lag a moment behind.
    async fn exports(&self, expected: &Value) -> Result<()> {
        wait::until("the export to match", WAIT, async || {
            let exported: Value = serde_json::from_str(&self.succeed("definitions export", "").await?)?;
            ensure!(exported == *expected, "{exported}");
            let said = self.succeed("definitions apply - --prune --dry-run", &expected.to_string()).await?;
            ensure!(said.contains(": 0 created, 0 updated, 0 deleted"), "{said}");
            Ok(())
        })
        .await
    }

    async fn succeed(&self, line: &str, input: &str) -> Result<String> {
        let (has_succeeded, said) = self.run(line, input).await?;
        ensure!(has_succeeded, "skein {line}: {said}");
        Ok(said)
    }

    /// Returns whether it has succeeded, and all that it has written.
    async fn run(&self, line: &str, input: &str) -> Result<(bool, String)> {
        self.finish(Command::new(&self.program).args(line.split(' ')), input).await
    }

    /// util-linux's `script` gives it a pseudo-terminal.
    async fn on_terminal(&self, line: &str, typed: &str) -> Result<(bool, String)> {
        let mut script = Command::new("script");
        script.env("PROGRAM", &self.program).env("SHELL", "/bin/sh");
        self.finish(script.args(["-qec", &format!("\"$PROGRAM\" {line}"), "/dev/null"]), typed).await
    }

    async fn finish(&self, command: &mut Command, input: &str) -> Result<(bool, String)> {
        command.env("SKEIN_SERVERS", &self.servers).env_remove("SKEIN_YES").kill_on_drop(true);
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        // A command that does not read its input may have ended by now.
        let _ = child.stdin.take().context("it has an input")?.write_all(input.as_bytes()).await;
        let output = time::timeout(WAIT, child.wait_with_output()).await??;
        Ok((output.status.success(), String::from_utf8([output.stdout, output.stderr].concat())?))
    }
}
