//! Recognises the wildcards of other brokers in patterns of keys. Taken as plain words they would match nothing, and a
//! group acks what its filter does not match.

/// The wildcard of another system, whose it is, and what stands for it here.
const FOREIGN: [(&str, &str, &str); 3] = [
    (">", "NATS", "`#` for any number of words"),
    ("+", "MQTT", "`*` for one word"),
    ("%", "SQL", "`#` for any number of words"),
];

/// Returns a sentence that says what to write instead, if a pattern has the wildcard of another system as a word.
#[must_use]
pub fn foreign_wildcard(pattern: &str) -> Option<String> {
    // MQTT has slashes between its words.
    let mut words = pattern.split(['.', '/']);
    let (wildcard, system, ours) =
        words.find_map(|word| FOREIGN.into_iter().find(|(wildcard, ..)| *wildcard == word))?;
    Some(format!(
        "the pattern {pattern:?} has `{wildcard}`, which is a wildcard in {system} but not here; write {ours}, with \
         dots between words"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_words_are_taken_for_wildcards() {
        for (pattern, ours) in
            [("orders.>", "`#`"), (">", "`#`"), ("a.+.b", "`*`"), ("a/+/b", "`*`"), ("a.%", "`#`")]
        {
            assert!(foreign_wildcard(pattern).unwrap().contains(ours), "{pattern}");
        }
        for pattern in ["orders.#", "lang.c++.*", "phone.+49", "a->b", "sale.50%", "a/b.*"] {
            assert_eq!(foreign_wildcard(pattern), None, "{pattern}");
        }
    }
}
