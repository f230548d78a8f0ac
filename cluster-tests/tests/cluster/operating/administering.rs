//! Tests administration with the command line: definitions, prompts on a terminal, and a cluster with a dead node.

use std::{path::PathBuf, process::Stdio, time::Duration};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use skein_cluster_tests::{
    cluster::{Cluster, Setup},
    process::command_line_binary,
    wait,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    process::{Child, Command},
    time,
};

const WAIT: Duration = Duration::from_secs(20);

#[tokio::test]
async fn definitions_are_applied_people_are_asked_and_dead_nodes_are_named() -> Result<()> {
    let program = command_line_binary()?;
    let mut cluster = Cluster::start_with(&Setup { shards: 2, ..Setup::patient() }).await?;
    let skein = Skein { program, servers: cluster.addresses().join(",") };
    Box::pin(a_cluster_exports_what_was_applied(&skein)).await?;
    Box::pin(only_a_terminal_is_asked(&skein)).await?;
    Box::pin(positions_have_several_names_and_no_tip_destroys(&skein)).await?;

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

#[tokio::test]
async fn a_file_that_a_node_would_refuse_changes_nothing() -> Result<()> {
    let cluster = Cluster::start_with(&Setup { node_count: 1, shards: 1, ..Setup::patient() }).await?;
    let skein = Skein { program: command_line_binary()?, servers: cluster.addresses().join(",") };
    let before = skein.succeed("definitions export", "").await?;
    for (mut lab, why) in refused_namespaces() {
        lab["queues"]["a"] = json!({});
        skein.refuses("", &json!({ "namespaces": { "lab": lab } }), why).await?;
    }
    for (permission, why) in [
        (json!({ "consume": ["("], "regex": true }), "not a regular expression"),
        (json!({ "consume": [""] }), "cannot be a pattern"),
    ] {
        let users = json!({ "ann": { "permissions": { "lab": permission } } });
        skein.refuses("", &json!({ "namespaces": { "lab": {} }, "users": users }), why).await?;
    }
    ensure!(skein.succeed("definitions export", "").await? == before, "something was changed");
    Box::pin(the_rights_and_the_quota_of_the_caller_count(&skein)).await?;
    Box::pin(a_group_with_waiting_dead_letters_is_refused_first(&skein)).await?;
    Box::pin(a_change_that_fails_after_all_is_counted_right(&skein)).await
}

/// Returns definitions of namespaces that are refused, with the expected errors. Each gets the queue `a` as well.
fn refused_namespaces() -> Vec<(Value, &'static str)> {
    let declared =
        |arguments: Value| json!({ "queues": { "b": { "declared": { "arguments": arguments } } } });
    let policy = |pattern: &str, definition: Value| {
        let policy = json!({ "pattern": pattern, "definition": definition });
        json!({ "policies": { "p": policy } })
    };
    let bound = |topic: Value, binding: Value| json!({ "topics": { "t": topic }, "bindings": [binding] });
    let mut by_default = declared(json!({ "x-max-priority": 3 }));
    by_default["default-queue-type"] = "quorum".into();
    vec![
        (declared(json!({ "x-queue-type": "Quorum" })), "unsupported queue type 'Quorum'"),
        (declared(json!({ "x-queue-mode": "eager" })), "invalid_queue_mode"),
        (by_default, "of queue type rabbit_quorum_queue"),
        (json!({ "queues": { "amq.b": { "declared": {} } } }), "reserved prefix"),
        (json!({ "queues": { "b": { "kafka-config": { "flush": "1" } } } }), "kafka_config"),
        (json!({ "queues": { "b": { "partitions": 2 }, "b/1": {} } }), "partition"),
        (json!({ "queues": { "b": { "partitions": 2 }, "c": { "colocated-with": "b" } } }), "partition"),
        (json!({ "max-queues": 2, "queues": { "b": { "partitions": 2 } } }), "QUOTA_EXCEEDED"),
        (
            json!({ "topics": { "t": { "declared": { "arguments": { "alternate-exchange": 1 } } } } }),
            "invalid type",
        ),
        (policy("(", json!({ "max-length": 1 })), "not a regular expression"),
        (policy("", json!({ "queue-version": 1, "expires": 0 })), "invalid value for 'expires'"),
        (policy(&"a".repeat(4_000), json!({ "max-length": 1 })), "bytes of pattern"),
        (
            bound(
                json!({ "declared": { "type": "headers" } }),
                json!({ "topic": "t", "queue": "a", "arguments": { "x-match": "some" } }),
            ),
            "Invalid x-match",
        ),
        (bound(json!({}), json!({ "topic": "t", "queue": "a", "key": "k".repeat(256) })), "255 is the most"),
    ]
}

async fn the_rights_and_the_quota_of_the_caller_count(skein: &Skein) -> Result<()> {
    skein.succeed("user create ann --password-stdin --max-queues 2", "geese").await?;
    skein.succeed("permission set ann --configure mine*", "").await?;
    let password = tempfile::NamedTempFile::new()?;
    std::fs::write(&password, "geese")?;
    let login = format!(" --user ann --password-file {}", password.path().display());
    let file = |queues: Value| json!({ "namespaces": { "default": { "queues": queues } } });
    skein
        .refuses(&login, &file(json!({ "mine": {}, "other": {} })), "no configure permission on \"other\"")
        .await?;
    skein
        .refuses(&login, &file(json!({ "mine": { "groups": { "g": {} } } })), "no consume permission")
        .await?;
    skein.refuses(&login, &file(json!({ "mine": { "partitions": 3 } })), "QUOTA_EXCEEDED").await?;
    let said = skein
        .succeed(&format!("definitions apply -{login}"), &file(json!({ "mine": {} })).to_string())
        .await?;
    ensure!(said.contains("1 created"), "{said}");

    skein.succeed("user update ann --role monitor", "").await?;
    let reviewed = file(json!({ "other": { "groups": { "g": {} } } })).to_string();
    let said = skein.succeed(&format!("definitions apply - --dry-run{login}"), &reviewed).await?;
    ensure!(said.contains("2 created") && said.contains("changes that you may not make"), "{said}");
    Ok(())
}

async fn a_group_with_waiting_dead_letters_is_refused_first(skein: &Skein) -> Result<()> {
    let file = |groups: Value| {
        let jobs = json!({ "dead-letter-queue": "full", "groups": groups });
        json!({ "namespaces": { "lab": { "queues": { "full": { "max-messages": 1 }, "jobs": jobs } } } })
    };
    skein.succeed("definitions apply -", &file(json!({ "g": {} })).to_string()).await?;
    skein.succeed("publish full -n lab", "one\n").await?;
    skein.succeed("publish jobs -n lab", "two\n").await?;
    skein.succeed("consume jobs -n lab --group g --count 1 --settle reject", "").await?;
    let why = "dead letters wait";
    skein.refuses(" --prune", &file(json!({ "other": {} })), why).await?;
    skein.refuses("", &file(json!({ "g": { "filter": "key = a" }, "other": {} })), why).await?;

    // The same file may raise the dead-letter queue's limit, if that is enough for all waiting dead letters.
    skein.succeed("publish jobs -n lab", "three\n").await?;
    skein.succeed("consume jobs -n lab --group g --count 1 --settle reject", "").await?;
    let with_capacity_for = |count: u64| {
        let mut file = file(json!({ "other": {} }));
        file["namespaces"]["lab"]["queues"]["full"]["max-messages"] = count.into();
        file
    };
    skein.refuses(" --prune", &with_capacity_for(2), why).await?;
    skein.succeed("definitions apply - --prune", &with_capacity_for(3).to_string()).await?;
    let moved = skein.succeed("browse full -n lab", "").await?;
    ensure!(moved.contains("two") && moved.contains("three"), "{moved}");
    Ok(())
}

/// Another client creates one of the queues while the command waits at its prompt.
async fn a_change_that_fails_after_all_is_counted_right(skein: &Skein) -> Result<()> {
    let queues = json!({ "b": { "groups": { "g": {} } }, "c": {}, "mine": { "lease": "1m" } });
    let file = tempfile::NamedTempFile::new()?;
    std::fs::write(&file, json!({ "namespaces": { "default": { "queues": queues } } }).to_string())?;
    let mut child =
        skein.spawn(&mut skein.in_terminal(&format!("definitions apply {}", file.path().display())))?;
    let (mut shown, mut said) = (child.stdout.take().context("it has an output")?, Vec::new());
    while !said.ends_with(b"[y/N] ") {
        ensure!(
            time::timeout(WAIT, shown.read_buf(&mut said)).await?? > 0,
            "{}",
            String::from_utf8_lossy(&said)
        );
    }
    skein.succeed("queue create b --lease 5s", "").await?;
    child.stdin.as_mut().context("it has an input")?.write_all(b"y\n").await?;
    time::timeout(WAIT, shown.read_to_end(&mut said)).await??;
    let said = String::from_utf8_lossy(&said);
    ensure!(said.contains("stopped after 2 of 4 changes"), "{said}");
    Ok(())
}

async fn a_cluster_exports_what_was_applied(skein: &Skein) -> Result<()> {
    let queues = json!({
        "a": { "dead-letter-queue": "z", "lease": "1m", "redelivery-delay": "2h", "parking": "off" },
        "log": { "retention": "limits", "compaction": true, "partitions": 2, "partitioner": "murmur2",
            "kafka-config": { "flush.ms": "1" }, "groups": { "eu": { "filter": "key = eu" } } },
        "tasks": { "declared": { "arguments": { "x-max-priority": 3, "x-queue-type": "classic" } },
            "groups": { "default": {} } },
        "z": { "dead-letter-route": "jobs", "priority-max": 0 },
    });
    let shop = json!({
        "max-queues": 10,
        "default-queue-type": "quorum",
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

async fn positions_have_several_names_and_no_tip_destroys(skein: &Skein) -> Result<()> {
    skein.succeed("queue create words --retention limits", "").await?;
    skein.succeed("publish words", "a\nb\nc\n").await?;
    skein.succeed("group create words reader --start earliest", "").await?;
    for (word, offset) in [("latest", 3), ("oldest", 0), ("end", 3), ("earliest", 0), ("newest", 2)] {
        let said = skein.succeed(&format!("group seek words reader --to {word}"), "").await?;
        ensure!(said.contains(&format!("goes on at offset {offset}")), "{word}: {said}");
        let browsed = skein.succeed(&format!("browse words --json --from {word}"), "").await?;
        ensure!(browsed.lines().count() == 3 - offset, "{word}: {browsed}");
    }
    for line in ["group seek words reader --to least", "consume words --settle rejct", "queue prune words"] {
        let (has_succeeded, said) = skein.run(line, "").await?;
        ensure!(!has_succeeded && said.starts_with("error:") && !said.contains("similar"), "{said}");
    }
    ensure!(skein.run("queue craete words", "").await?.1.contains("'create'"));
    Ok(())
}

async fn only_a_terminal_is_asked(skein: &Skein) -> Result<()> {
    skein.succeed("publish -n shop a", "one\ntwo\n").await?;
    for line in
        ["queue update a --expires 1h", "group create a g --start next", r#"policy set p a '{"expires":1}'"#]
    {
        let (has_succeeded, said) = skein.on_terminal(&format!("{line} -n shop"), "n\n").await?;
        ensure!(!has_succeeded && said.contains("delete") && said.contains("[y/N]"), "{line}: {said}");
    }
    let (has_succeeded, said) = skein.on_terminal("queue update a --lease 2m -n shop", "").await?;
    ensure!(has_succeeded && !said.contains("[y/N]"), "{said}");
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

pub(crate) struct Skein {
    pub(crate) program: PathBuf,
    pub(crate) servers: String,
}

impl Skein {
    /// Waits until the export matches `expected`: listings may lag a moment behind.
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

    /// Checks that a file is refused before the first change, also in a dry run.
    async fn refuses(&self, options: &str, file: &Value, why: &str) -> Result<()> {
        for manner in ["", " --dry-run"] {
            let line = format!("definitions apply -{options}{manner}");
            let (has_succeeded, said) = self.run(&line, &file.to_string()).await?;
            let is_refused = !has_succeeded && said.starts_with("skein: nothing was changed");
            ensure!(is_refused && said.contains(why), "{line}, with {file}: {said}");
        }
        Ok(())
    }

    pub(crate) async fn succeed(&self, line: &str, input: &str) -> Result<String> {
        let (has_succeeded, said) = self.run(line, input).await?;
        ensure!(has_succeeded, "skein {line}: {said}");
        Ok(said)
    }

    /// Runs a command. Returns whether it succeeded, and its stdout and stderr.
    pub(crate) async fn run(&self, line: &str, input: &str) -> Result<(bool, String)> {
        self.finish(Command::new(&self.program).args(line.split(' ')), input).await
    }

    pub(crate) async fn on_terminal(&self, line: &str, typed: &str) -> Result<(bool, String)> {
        self.finish(&mut self.in_terminal(line), typed).await
    }

    /// Returns a command that runs on a pseudo-terminal, through util-linux's `script`.
    fn in_terminal(&self, line: &str) -> Command {
        let mut script = Command::new("script");
        script.env("PROGRAM", &self.program).env("SHELL", "/bin/sh");
        script.args(["-qec", &format!("\"$PROGRAM\" {line}"), "/dev/null"]);
        script
    }

    fn spawn(&self, command: &mut Command) -> Result<Child> {
        command.env("SKEIN_SERVERS", &self.servers).env_remove("SKEIN_YES").kill_on_drop(true);
        Ok(command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?)
    }

    async fn finish(&self, command: &mut Command, input: &str) -> Result<(bool, String)> {
        let mut child = self.spawn(command)?;
        // A command that does not read its input may have ended by now.
        let _ = child.stdin.take().context("it has an input")?.write_all(input.as_bytes()).await;
        let output = time::timeout(WAIT, child.wait_with_output()).await??;
        Ok((output.status.success(), String::from_utf8([output.stdout, output.stderr].concat())?))
    }
}
