//! From RabbitMQ's arguments and policies to settings and refusals.

use skein_node_core::broker::{DeadLetterRoute, Overflow, Settings};
use skein_proto::schema::node::{Arguments, Value, value::Kind};

use super::*;

/// Reads `key=value` pairs. A value is an integer or a flag if it looks like one.
fn table(pairs: &str) -> Arguments {
    let pair = |pair: &str| {
        let (key, value) = pair.split_once('=').unwrap();
        let typed = value.parse().map(Kind::Integer).ok().or_else(|| value.parse().map(Kind::Boolean).ok());
        (key.to_owned(), Value { kind: Some(typed.unwrap_or_else(|| Kind::Text(value.to_owned().into()))) })
    };
    Arguments { values: pairs.split_whitespace().map(pair).collect() }
}

fn encoded(pairs: &str) -> Bytes {
    arguments::encode(Some(&table(pairs))).unwrap()
}

fn durable(pairs: &str) -> Declaration {
    Declaration { durable: true, arguments: Some(table(pairs)), ..Declaration::default() }
}

fn settings(arguments: &str, policy: &str) -> Settings {
    queue_arguments::check("q", &durable(arguments)).unwrap();
    let (arguments, policy) = (encoded(arguments), encoded(policy));
    effective::settings(QueueDeclaration { durable: true, arguments, policy, ..QueueDeclaration::default() })
}

fn route(topic: &str, key: Option<&'static str>, hold_unroutable: bool) -> Option<DeadLetterRoute> {
    Some(DeadLetterRoute { topic: topic.to_owned(), key: key.map(Bytes::from), hold_unroutable })
}

#[test]
fn arguments_become_settings() {
    let plain = settings("x-queue-mode=lazy x-ha-policy=all mine=1", "");
    let expected = Settings {
        max_deliveries: u32::MAX,
        drop_exhausted: true,
        overflow: Overflow::DropOldest,
        priority_max: Some(0),
        limits_spare_leased: true,
        declaration: plain.declaration.clone(),
        ..Settings::default()
    };
    assert_eq!(plain, expected);
    let full = settings(
        "x-message-ttl=0 x-expires=315360000000 x-max-length=0 x-max-length-bytes=9 x-overflow=reject-publish \
         x-dead-letter-exchange= x-dead-letter-routing-key=dead x-max-priority=255 x-single-active-consumer=true",
        "",
    );
    let expected = Settings {
        message_ttl_ms: Some(1),
        expires_ms: Some(315_360_000_000),
        max_messages: Some(0),
        max_bytes: Some(9),
        overflow: Overflow::RejectPublish,
        dead_letter_route: route("", Some("dead"), false),
        priority_max: Some(255),
        single_active_consumer: true,
        declaration: full.declaration.clone(),
        ..expected
    };
    assert_eq!(full, expected);
}

#[test]
fn a_quorum_queue_limits_deliveries_and_may_hold_dead_letters() {
    let quorum = |arguments: &str, policy| settings(&format!("x-queue-type=quorum {arguments}"), policy);
    for (arguments, policy, deliveries) in [
        ("", "", 21),
        ("x-delivery-limit=0", "", 1),
        ("x-delivery-limit=-1", "", u32::MAX),
        ("x-delivery-limit=-1", "delivery-limit=50", 51),
        ("x-delivery-limit=3", "delivery-limit=50", 4),
        ("x-delivery-limit=9223372036854775807", "", u32::MAX),
    ] {
        assert_eq!(quorum(arguments, policy).max_deliveries, deliveries, "{arguments} {policy}");
    }
    let safe = "x-dead-letter-exchange=e x-dead-letter-strategy=at-least-once";
    assert_eq!(quorum(safe, "").dead_letter_route, route("e", None, false), "it needs reject-publish");
    assert_eq!(quorum(safe, "overflow=reject-publish").dead_letter_route, route("e", None, true));
}

#[test]
fn limits_take_the_lower_value_and_the_rest_has_rabbitmqs_precedence() {
    let arguments =
        "x-message-ttl=5 x-max-length=9 x-expires=7 x-overflow=drop-head x-dead-letter-exchange=mine";
    let policy = "message-ttl=6 max-length=8 expires=70 overflow=reject-publish dead-letter-exchange=theirs \
                  dead-letter-routing-key=key consumer-timeout=3";
    let classic = settings(arguments, policy);
    assert_eq!((classic.message_ttl_ms, classic.max_messages), (Some(5), Some(8)));
    assert_eq!((classic.expires_ms, classic.overflow), (Some(7), Overflow::DropOldest));
    assert_eq!(classic.dead_letter_route, route("mine", Some("key"), false));
    assert_eq!(effective::consumer_timeout(&classic.declaration.unwrap()), Some(Duration::from_millis(3)));
    let quorum = settings(&format!("x-queue-type=quorum {arguments}"), policy);
    assert_eq!((quorum.expires_ms, quorum.overflow), (Some(70), Overflow::RejectPublish));
}

#[test]
fn a_new_policy_changes_only_what_it_says_differently() {
    let declared = settings("x-expires=9", "message-ttl=5 max-length=1");
    assert_eq!(with_policy(&declared, &encoded("message-ttl=5 max-length=1")), None);
    assert_eq!(with_policy(&Settings::default(), &encoded("max-length=1")), None, "it is not declared");
    let dead_letter_queue = Some("dead".to_owned());
    let updated = Settings { lease_ms: 500, message_ttl_ms: Some(50), dead_letter_queue, ..declared };
    let policy = "message-ttl=5 dead-letter-exchange=e";
    let changed = with_policy(&updated, &encoded(policy)).unwrap();
    assert_eq!(
        changed,
        Settings { lease_ms: 500, message_ttl_ms: Some(50), ..settings("x-expires=9", policy) }
    );
    assert_eq!(
        with_policy(&changed, &Bytes::new()),
        Some(Settings { lease_ms: 500, ..settings("x-expires=9", "") })
    );
}

#[test]
fn a_bad_or_unsupported_argument_is_refused_by_name() {
    for (arguments, why) in [
        ("x-message-ttl=a", ": \"expected integer, got longstr\""),
        ("x-message-ttl=-1", ": {value_negative,-1}"),
        ("x-message-ttl=315360000001", ": {value_too_large,315360000001}"),
        ("x-expires=0", ": {value_zero,0}"),
        ("x-max-priority=256", ": {max_value_exceeded,256}"),
        ("x-single-active-consumer=1", ": {unacceptable_type,signedint}"),
        ("x-dead-letter-routing-key=a", ": routing_key_but_no_dlx_defined"),
        ("x-dead-letter-exchange=\u{1f}a", ": '\u{fffd}a' cannot name an exchange"),
        ("x-overflow=up", ": invalid_overflow"),
        ("x-queue-type=heap", ": \"unsupported queue type 'heap'\""),
        ("x-max-age=7d x-queue-type=stream", ": invalid_max_age"),
        ("x-max-length=1 x-queue-type=stream", " of queue type rabbit_stream_queue"),
        ("x-delivery-limit=1", " of queue type rabbit_classic_queue"),
        ("x-message-deduplication=true", " of queue type rabbit_classic_queue"),
        ("x-max-priority=1 x-queue-type=quorum", " of queue type rabbit_quorum_queue"),
    ] {
        let key = arguments.split_once('=').unwrap().0;
        let refusal = queue_arguments::check("q", &durable(arguments)).unwrap_err();
        assert_eq!(refusal.message(), format!("invalid arg '{key}' for queue 'q' in vhost '/'{why}"));
    }
    let transient = Declaration { durable: false, ..durable("x-queue-type=quorum") };
    let refusal = queue_arguments::check("q", &transient).unwrap_err();
    assert_eq!(refusal.message(), "invalid property 'non-durable' for queue 'q' in vhost '/'");
}

#[test]
fn declarations_agree_in_their_flags_and_known_arguments() {
    let differing = |received: &Declaration, current: &Settings| {
        let refusal = queue_arguments::check_equivalent("q", received, current).err()?;
        assert_eq!(refusal.reason_code(), Some(Reason::DeclarationDiffers), "{refusal}");
        refusal.message().split('\'').nth(1).map(str::to_owned)
    };
    let declared = settings("x-message-ttl=5 mine=1", "max-length=1");
    let native =
        Settings { message_ttl_ms: Some(5), dead_letter_queue: Some("dead".into()), ..Settings::default() };
    let transient = Declaration { durable: false, ..durable("x-message-ttl=5") };
    for (received, current, key) in [
        (durable("x-message-ttl=5 x-queue-type=classic x-consumer-timeout=1"), &declared, None),
        (durable("mine=1"), &declared, Some("x-message-ttl")),
        (durable("x-message-ttl=5 x-max-length=1"), &declared, Some("x-max-length")),
        (durable("x-message-ttl=5 x-queue-type=quorum"), &declared, Some("x-queue-type")),
        (transient.clone(), &declared, Some("durable")),
        (transient, &native, None),
        (
            durable("x-queue-type=quorum x-dead-letter-exchange= x-dead-letter-routing-key=dead"),
            &native,
            None,
        ),
        (durable("x-message-ttl=6"), &native, Some("x-message-ttl")),
        (Declaration { auto_delete: true, ..durable("") }, &native, Some("auto_delete")),
    ] {
        assert_eq!(differing(&received, current).as_deref(), key, "{received:?}");
    }
}
