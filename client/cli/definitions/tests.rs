//! Tests how files of definitions are read, written and compared.

use clap::Args as _;
use serde_json::Value;

use super::{json, live::LiveState, plan, read, write};
use crate::queue::CreateArgs;

/// A file with every key. No queue could have all these settings, but parsing does not check that.
const EVERYTHING: &str = r#"{"version": 1, "namespaces": {"shop": {
  "max-queues": 9, "default-queue-type": "quorum",
  "policies": {"p": {"pattern": "^a", "apply-to": "queues", "priority": -1, "definition": {"max-length": 5}}},
  "queues": {
    "a": {"max-deliveries": 3, "dead-letter-queue": "b", "lease": "1500ms", "redelivery-delay": "1s",
      "redelivery-delay-max": "2m", "redelivery-delay-multiplier": 3, "retention": "limits", "max-age": "7d",
      "max-messages": 5, "max-bytes": 18446744073709551615, "overflow": "reject-publish", "message-ttl": "1h",
      "single-active-consumer": true, "expires": "1d", "lower-priority-percent": 5, "order-by-key": true,
      "dedup-window": "1m", "partitions": 2, "parking": "off", "partitioner": "murmur2",
      "groups": {"all": {}, "eu": {"filter": "key = eu"}}},
    "b": {"dead-letter-route": "", "dead-letter-key": "-k", "hold-unroutable": true, "priority-max": 0,
      "limits-spare-leased": true, "compaction": true, "tombstone-retention": "0ms", "compaction-lag": "1s",
      "local-max-age": "1h", "local-max-bytes": 9, "kafka-config": {"flush.ms": "1"}},
    "c": {"declared": {"transient": true, "auto-delete": true, "arguments": {"x": [{"hex": "ff"}, {"hex": "61"}]}},
      "groups": {"default": {}}}},
  "topics": {"t": {"alternate": "b"},
    "x": {"declared": {"type": "headers", "transient": true, "auto-delete": true, "internal": true, "delayed": true}}},
  "bindings": [{"topic": "t", "queue": "a", "filter": "key = eu"}, {"topic": "t", "queue": "b"},
    {"topic": "x", "to-topic": "t", "key": "", "arguments": {"a": 1}},
    {"topic": "x", "queue": "c", "key": {"hex": "ff"}}]}},
  "users": {"ann": {"role": "monitor", "max-connections": 1, "max-queues": 2, "max-stored-bytes": 3,
    "max-publish-rate": 4, "max-publish-byte-rate": 5, "jwt-subjects": ["a:b", "c"],
    "permissions": {"shop": {"configure": ["a"], "publish": ["b"], "consume": ["c"], "regex": true}}}}}"#;

/// Returns the diff between two namespaces, or why there is none.
fn diff(has: &str, wants: &str, prune: bool) -> Result<Vec<String>, String> {
    let read = |body: &str| {
        let file = read::file(format!(r#"{{"namespaces": {{"default": {{{body}}}}}}}"#).into_bytes());
        file.map(|file| file.definitions).map_err(|error| format!("{error:#}"))
    };
    let (live, desired) = (LiveState { definitions: read(has)?, ..LiveState::default() }, read(wants)?);
    let plan = plan::plan(&desired, &live, prune).map_err(|error| error.to_string())?;
    Ok(plan.steps.iter().map(plan::Step::text).collect())
}

#[test]
fn a_file_is_written_as_it_was_read_however_it_was_saved() {
    let expected: Value = serde_json::from_str(EVERYTHING).unwrap();
    let windows = format!("\u{feff}{}", EVERYTHING.replace('\n', "\r\n"));
    let utf16 = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for bytes in [EVERYTHING.as_bytes().to_vec(), windows.into_bytes(), utf16] {
        assert_eq!(write::file(&read::file(bytes).unwrap().definitions, true), expected);
    }
}

#[test]
fn every_option_of_a_queue_is_in_the_file() {
    let command = CreateArgs::augment_args(clap::Command::new("skein"));
    for option in command.get_arguments().filter_map(clap::Arg::get_long) {
        assert!(option == "colocated-with" || EVERYTHING.contains(&format!("{option:?}:")), "{option}");
    }
}

#[test]
fn defaults_and_spelling_are_no_difference() {
    let has = r#""queues": {"q": {"max-bytes": 1024, "redelivery-delay": "2h"}, "d": {"declared": {}}}"#;
    let wants = r#""queues": {"d": {"declared": {}, "groups": {"default": {}}}, "q": {"max-bytes": "1KiB",
        "lease": "30s", "redelivery-delay": "120m", "redelivery-delay-max": "2h", "max-deliveries": 20, "parking": "7d",
        "overflow": "reject-publish", "order-by-key": false, "expires": null, "lower-priority-percent": 0}}"#;
    assert_eq!(diff(has, wants, true), Ok(Vec::new()));
}

#[test]
fn steps_come_in_the_order_of_their_dependencies() {
    let wants = r#""bindings": [{"topic": "e", "queue": "a"}], "topics": {"e": {}}, "queues": {"c": {},
        "a": {"colocated-with": "b", "groups": {"f": {"filter": "key = k"}, "g": {}}},
        "b": {"dead-letter-queue": "c"}}"#;
    let created = [
        r#"+ queue "c""#,
        "+ queue \"b\"\n    dead-letter-queue: \"c\"",
        r#"+ queue "a""#,
        r#"+ group "g" of "a""#,
        "+ group \"f\" of \"a\"\n    filter: \"key = k\"",
        r#"+ topic "e""#,
        r#"+ binding of "e" (queue "a")"#,
    ];
    assert_eq!(diff("", wants, false).unwrap(), created);
    assert_eq!(diff(wants, "", false), Ok(Vec::new()));
    let deleted =
        [r#"binding of "e" (queue "a")"#, r#"topic "e""#, r#"queue "a""#, r#"queue "b""#, r#"queue "c""#];
    assert_eq!(diff(wants, "", true).unwrap(), deleted.map(|what| format!("- {what}")));
}

#[test]
fn a_change_shows_both_values() {
    let changed =
        diff(r#""queues": {"q": {"lease": "1m"}}"#, r#""queues": {"q": {"max-messages": 5}}"#, false);
    assert_eq!(
        changed.unwrap(),
        ["~ queue \"q\"\n    lease: \"1m\" -> (default)\n    max-messages: (default) -> 5"]
    );
}

#[test]
fn faults_are_found_before_any_step() {
    let has = r#""queues": {"old": {}, "p": {"partitions": 2}}"#;
    for (wants, why) in [
        (
            r#""queues": {"q": {"leese": "1s"}}"#,
            r#"queue "q": there is no key "leese" here; use groups, declared"#,
        ),
        (r#""queues": {"q": {"lease": 30000}}"#, "must be a string with a unit"),
        (r#""queues": {"q": {"lease": "50ms"}}"#, "give 100ms to 1d"),
        (r#""queues": {"q": {"retention": "all"}}"#, "until-acked, limits"),
        (r#""queues": {"q": {"order-by-key": "yes"}}"#, "true or false"),
        (r#""queues": {"q": {}, "q": {}}"#, r#""q" is given twice at line 1"#),
        (r#""queues": {"a\nb": {}}"#, "no control characters"),
        (r#""queues": {"q": {"dead-letter-queue": "old"}}"#, r#"needs the queue "old""#),
        (r#""queues": {"a": {"dead-letter-queue": "b"}, "b": {"dead-letter-queue": "a"}}"#, "in a circle"),
        (r#""queues": {"q": {"declared": {}, "lease": "1s"}}"#, "follow from its arguments"),
        (r#""queues": {"q": {"groups": {"g": {"filter": "key ="}}}}"#, r#"group "g" of "q": filter"#),
        (r#""queues": {"old": {"declared": {}}}"#, "cannot be changed"),
        (r#""queues": {"old": {"partitions": 1}}"#, "without partitions"),
        (r#""queues": {"p": {"partitions": 1}}"#, "fewer partitions"),
        (r#""queues": {"q": {}}, "topics": {"q": {}}"#, "same name"),
        (r#""queues": {"q": {}}, "bindings": [{"topic": "t", "queue": "q"}]"#, r#"needs the topic "t""#),
        (r#""default-queue-type": "stream""#, "use classic or quorum"),
    ] {
        let refused = diff(has, wants, true).unwrap_err();
        assert!(refused.contains(why), "{wants}: {refused}");
    }
    assert!(diff(has, r#""queues": {"q": {"dead-letter-queue": "old"}}"#, false).is_ok());
}

#[test]
fn a_queue_has_a_bounded_number_of_groups() {
    let groups = |range: std::ops::Range<usize>| {
        let groups: Vec<_> = range.map(|number| format!(r#""g{number}": {{}}"#)).collect();
        format!(r#""queues": {{"q": {{"groups": {{{}}}}}}}"#, groups.join(", "))
    };
    let max = skein_client::limits::QUEUE_GROUPS_MAX;
    assert!(diff(&groups(0..1), &groups(0..max), true).is_ok());
    assert!(diff(&groups(0..1), &groups(1..max + 1), true).unwrap_err().contains("is the most"));
}

#[test]
fn a_declaration_without_a_type_fits_a_classic_queue_and_one_of_the_default_type() {
    let namespace = |default: &str, given: &str| {
        let arguments =
            if given.is_empty() { String::new() } else { format!(r#""x-queue-type": "{given}""#) };
        let queues = format!(r#"{{"q": {{"declared": {{"arguments": {{{arguments}}}}}}}}}"#);
        format!(r#""default-queue-type": "{default}", "queues": {queues}"#)
    };
    for (default, has, wants, fits) in [
        ("quorum", "quorum", "", true),
        ("quorum", "classic", "", true),
        ("quorum", "classic", "quorum", false),
        ("classic", "", "classic", true),
        ("classic", "quorum", "", false),
    ] {
        let steps = diff(&namespace(default, has), &namespace(default, wants), true);
        assert_eq!(steps.ok(), fits.then(Vec::new), "{default} {has} {wants}");
    }
}

#[test]
fn the_caller_stays_an_administrator() {
    let users =
        |body: &str| read::file(format!(r#"{{"users": {{{body}}}}}"#).into_bytes()).unwrap().definitions;
    let definitions = users(r#""ann": {"role": "admin"}"#);
    let live =
        LiveState { definitions, has_users: true, caller: Some("ann".to_owned()), ..LiveState::default() };
    for desired in [users(""), users(r#""ann": {}"#)] {
        assert!(plan::plan(&desired, &live, true).unwrap_err().to_string().contains("you are this user"));
    }
}

#[test]
fn jwt_subjects_are_checked_first_and_pruning_never_gives_a_user_its_default_back() {
    let users =
        |body: &str| read::file(format!(r#"{{"users": {{{body}}}}}"#).into_bytes()).unwrap().definitions;
    let definitions = users(r#""ann": {"jwt-subjects": ["a"]}, "ops": {"jwt-subjects": []}"#);
    let mut live = LiveState { definitions, has_users: true, has_jwt_subjects: true, ..LiveState::default() };
    let diff = |live: &LiveState, desired: &str| {
        let desired = users(desired);
        let planned = plan::plan(&desired, live, true).map_err(|error| error.to_string());
        planned.map(|plan| plan.steps.iter().map(plan::Step::text).collect::<Vec<_>>())
    };
    assert_eq!(diff(&live, r#""ann": {}, "ops": {}"#).unwrap(), [r#"- JWT subjects of "ann""#]);
    assert_eq!(diff(&live, r#""ops": {}"#).unwrap(), [r#"- user "ann""#]);
    for (desired, why) in [
        (r#""ops": {"jwt-subjects": ["a"]}"#, r#"user "ann" has "a""#),
        (r#""x": {"jwt-subjects": ["b"]}, "y": {"jwt-subjects": ["b"]}"#, r#"user "x" has "b""#),
    ] {
        assert!(diff(&live, desired).unwrap_err().contains(why), "{desired}");
    }
    (live.caller, live.is_caller_by_jwt) = (Some("ann".to_owned()), true);
    assert!(diff(&live, r#""ann": {}"#).unwrap_err().contains("lose your login"));
    assert!(diff(&live, r#""ann": {"jwt-subjects": ["a", "b"]}"#).is_ok());
    live.has_jwt_subjects = false;
    assert!(diff(&live, r#""x": {"jwt-subjects": []}"#).unwrap_err().contains("feature level 7"));
}

#[test]
fn a_file_of_another_format_is_called_so() {
    let error = read::file(b"version: 1".to_vec()).err().unwrap();
    assert_eq!(error.to_string(), "it is not JSON: expected value at line 1 column 1");
}

#[test]
fn input_and_errors_are_bounded() {
    let many = format!("[{}0]", r#"{"a":0},"#.repeat(2_000));
    assert!(json::parse_within(&many, 1 << 20).unwrap_err().to_string().contains("too many values"));
    assert!(json::parse(&"[".repeat(100_000)).is_err());
    let long = "a".repeat(100_000);
    for wants in [format!(r#""{long}": 1"#), format!(r#""queues": {{"q": {{"lease": "{long}"}}}}"#)] {
        assert!(diff("", &wants, false).unwrap_err().len() < 1_000);
    }
}
