//! A group's inputs and effects during one step.

use skein_kafka::{StrBytes, Uuid};

use crate::{GroupOptions, Response, Settings, Ticket};

/// Client ids and hosts are only shown, so longer ones are cut rather than refused.
const LABEL_BYTES_MAX: usize = 255;

pub(crate) struct Context<'a> {
    pub settings: &'a Settings,
    /// Those of the request, if the step serves one.
    pub options: GroupOptions,
    pub now_ms: u64,
    pub random: &'a mut Random,
    /// The most that the group may weigh after this step.
    pub bytes_max: usize,
    pub replies: Vec<(Ticket, Response)>,
    /// The next coordinator must know of this step before any client does.
    pub must_store: bool,
    /// The group's weight may have changed, even if nothing is stored.
    pub is_resized: bool,
}

/// SplitMix64.
#[derive(Debug)]
pub(crate) struct Random(pub u64);

impl Context<'_> {
    pub(crate) fn reply(&mut self, ticket: Ticket, response: Response) {
        self.replies.push((ticket, response));
    }

    pub(crate) fn after(&self, delay_ms: u64) -> u64 {
        self.now_ms.saturating_add(delay_ms)
    }

    pub(crate) fn new_member_id(&mut self, prefix: &str) -> String {
        format!("{}-{}", label(prefix), Uuid::from_u64_pair(self.random.next(), self.random.next()))
    }

    pub(crate) fn rebalance_timeout_ms(&self, asked_ms: i32) -> u64 {
        u64::try_from(asked_ms).unwrap_or(0).min(self.settings.rebalance_timeout_max_ms)
    }
}

impl Random {
    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }
}

pub(crate) fn label(text: &str) -> String {
    text[..text.floor_char_boundary(LABEL_BYTES_MAX)].to_owned()
}

pub(crate) fn text(text: &str) -> StrBytes {
    StrBytes::from_string(text.to_owned())
}

/// Returns the generation or epoch that follows. Zero and below have special meanings.
pub(crate) fn next_epoch(epoch: i32) -> i32 {
    epoch.checked_add(1).unwrap_or(1)
}
