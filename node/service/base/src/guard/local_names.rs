//! Turns the qualified names in answers back into those that the client uses.

use skein_proto::{
    names::{self, DEFAULT_NAMESPACE},
    schema::node::{Queue, Topic},
};

use crate::Error;

/// A part of an answer that names queues or topics.
pub trait Localize {
    fn localize(&mut self);
}

impl Localize for String {
    fn localize(&mut self) {
        self.drain(..self.len() - names::local(self).len());
    }
}

impl Localize for Queue {
    fn localize(&mut self) {
        self.name.localize();
        self.settings.iter_mut().for_each(|settings| settings.dead_letter_queue.localize());
    }
}

impl Localize for Topic {
    fn localize(&mut self) {
        self.name.localize();
        self.alternate_queue.localize();
        self.bindings.iter_mut().for_each(|binding| binding.queue.localize());
    }
}

/// Removes the namespace from the names in a sentence, where they are written as they are or quoted.
pub fn localize_error(error: Error, namespace: &str) -> Error {
    if namespace == DEFAULT_NAMESPACE {
        return error;
    }
    let prefix = names::qualify(namespace, "");
    let quoted = format!("{prefix:?}");
    let message = error.message().replace(&quoted[1..quoted.len() - 1], "").replace(&prefix, "");
    error.with_message(message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::errors;

    #[test]
    fn a_sentence_has_the_names_that_the_client_uses() {
        for namespace in ["shop", "a \"b\" \\ 'c'", "e\u{301}\u{202e}"] {
            for refusal in [errors::queue_not_found, errors::is_a_topic, errors::topic_not_found] {
                let qualified = refusal(&names::qualify(namespace, "two words"));
                let sentence = localize_error(qualified, namespace).to_string();
                assert!(sentence.contains("\"two words\"") && !sentence.contains("1f"), "{sentence}");
                assert!(!sentence.contains(char::is_control), "{sentence:?}");
            }
        }
    }
}
