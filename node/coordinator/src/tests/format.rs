//! The stored format: these bytes are on users' disks, and must go on being written and read.

use super::rig::{GROUP, Rig, beat, join, subscribe};
use crate::RestoreError;

const CLASSIC: &str = "\
    0801129d01080310011a08636f6e73756d6572220572616e67652a26692d65323230613833392d376231642d636461662d36\
    6537382d396536616131623936356634325e0a26692d65323230613833392d376231642d636461662d366537382d39653661\
    61316239363566341201691a06636c69656e7422052f686f737428904e30b0ea013a160a0572616e6765120d000000000001\
    000174ffffffff4203616c6c";

const CONSUMER: &str = "\
    08011a8201080310041a170a100000000000000000000000000000000112017418031a120a10000000000000000000000000\
    0000000222080a03742e2a1201742a450a016112280a01691201721a06636c69656e7422052f686f737428b0ea013201753a\
    03742e2a420572616e6765180420022a0600000001000232060000000100023a020100";

const MIXED: &str = "\
    080a1a6808032a640a2b636c69656e742d65323230613833392d376231642d636461662d366537382d396536616131623936\
    35663412331a06636c69656e7422052f686f737428b0ea013201744a1b08904e12160a0572616e6765120d00000000000100\
    0174ffffffff1804";

const SHARE: &str = "080a1a0d0802100130013890bf05420174";

fn check(mut rig: Rig, golden: &str) {
    let hex: String = rig.state.iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(hex, golden);
    let views = |rig: &Rig| {
        (rig.coordinator.describe(GROUP, 5), rig.coordinator.describe_consumer(GROUP), rig.brief())
    };
    let before = views(&rig);
    rig.fail_over();
    assert_eq!(views(&rig), before);

    // No damage causes a panic, and a state that is cut short is never taken for a whole one.
    for at in 1..rig.state.len() {
        assert_eq!(rig.coordinator.restore(GROUP, &rig.state[..at], 0), Err(RestoreError::Damaged));
        let mut flipped = rig.state.to_vec();
        flipped[at] ^= 0x41;
        if rig.coordinator.restore(GROUP, &flipped, 0).is_ok() {
            views(&rig);
        }
    }
}

#[test]
fn a_classic_group_keeps_its_bytes() {
    let mut rig = Rig::new();
    let ticket = rig.join(join("", &["range"]).with_group_instance_id(Some("i".into())));
    rig.pass(1_500);
    let id = rig.joined(ticket).member_id;
    rig.sync(&id, 1, &[(&id, b"all")]);
    check(rig, CLASSIC);
}

#[test]
fn a_consumer_group_keeps_its_bytes() {
    let mut rig = Rig::new();
    rig.catalog.set("t", 2);
    rig.catalog.set("u", 1);
    let request = subscribe("a", &["u"]).with_instance_id(Some("i".into())).with_rack_id(Some("r".into()));
    rig.beat(
        request.with_subscribed_topic_regex(Some("t.*".into())).with_server_assignor(Some("range".into())),
    );
    rig.catalog.set("t", 3);
    rig.beat(beat("a", 1));
    rig.catalog.delete("u");
    rig.beat(beat("a", 2));
    check(rig, CONSUMER);
}

#[test]
fn a_consumer_group_with_a_classic_member_keeps_its_bytes() {
    let mut rig = Rig::new();
    rig.options.may_mix_protocols = true;
    rig.beat(subscribe("a", &["t"]));
    rig.join(join("", &["range"]));
    rig.beat(beat("a", -1));
    check(rig, MIXED);
}

#[test]
fn a_share_group_keeps_its_bytes() {
    let mut rig = Rig::new();
    (rig.options.is_share, rig.options.session_timeout_ms) = (true, Some(90_000));
    rig.catalog.set("t", 2);
    rig.beat(subscribe("a", &["t"]));
    rig.beat(beat("a", -1));
    check(rig, SHARE);
}

#[test]
fn a_later_format_is_refused() {
    let mut rig = Rig::new();
    assert_eq!(rig.coordinator.restore(GROUP, b"\x08\x02\x10\x01", 0), Err(RestoreError::TooNew(2)));
    assert_eq!(rig.coordinator.summary(GROUP), None);
}
