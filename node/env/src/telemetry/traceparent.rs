//! Reads the header `traceparent` of W3C Trace Context.

/// The span that a message's publisher was in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TraceParent {
    pub(super) trace: u128,
    pub(super) span: u64,
}

impl TraceParent {
    /// The name of the message's header.
    pub const HEADER: &str = "traceparent";

    /// Returns `None` if the value is invalid, or if the publisher does not record this trace.
    pub fn sampled(value: &[u8]) -> Option<Self> {
        let mut fields = value.split(|byte| *byte == b'-');
        let mut hex = |digits: usize| {
            let field = fields.next().filter(|field| field.len() == digits)?;
            field.iter().try_fold(0_u128, |number, byte| {
                let digit = char::from(*byte).to_digit(16).filter(|_| !byte.is_ascii_uppercase())?;
                Some(number << 4 | u128::from(digit))
            })
        };
        let (version, trace, span, flags) = (hex(2)?, hex(32)?, hex(16)?, hex(2)?);
        // Later versions may append fields.
        let is_known = version != 0xff && (version != 0 || fields.next().is_none());
        let parent = Self { trace, span: u64::try_from(span).ok()? };
        (is_known && trace != 0 && span != 0 && flags & 1 == 1).then_some(parent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_valid_and_sampled_parent_is_continued() {
        let good = "00-000000000000000100000000000000ab-00000000000000cd-01";
        let parent = Some(TraceParent { trace: 1 << 64 | 0xab, span: 0xcd });
        assert_eq!(TraceParent::sampled(good.as_bytes()), parent);
        assert_eq!(TraceParent::sampled(format!("01{}-more", &good[2..]).as_bytes()), parent);
        let bad = [
            good.replace("-01", "-00"),
            good.replace("cd", "00"),
            good.replace("ab", "AB"),
            good.replace("ab", "+b"),
            good.replace("ab", "abc"),
            format!("00-{}{}", "0".repeat(32), &good[35..]),
            format!("ff{}", &good[2..]),
            format!("{good}-more"),
            String::new(),
        ];
        for value in bad {
            assert_eq!(TraceParent::sampled(value.as_bytes()), None, "{value}");
        }
    }
}
