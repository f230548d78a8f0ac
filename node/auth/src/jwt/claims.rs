//! Reads the claims of a JWT.

use serde_json::{Map, Value};
use skein_node_config::Claim;

use crate::error::LoginError;

pub(super) struct Claims(pub(super) Map<String, Value>);

impl Claims {
    pub(super) fn text(&self, name: &str) -> Result<&str, LoginError> {
        self.0.get(name).and_then(Value::as_str).ok_or_else(|| bad_claim(name, "a string"))
    }

    /// A `NumericDate` is in seconds, and may have a fraction. The conversion saturates.
    pub(super) fn time_ms(&self, name: &str) -> Result<u64, LoginError> {
        let seconds = self.0.get(name).and_then(Value::as_f64).ok_or_else(|| bad_claim(name, "a number"))?;
        Ok((seconds * 1_000.0) as u64)
    }

    pub(super) fn audiences(&self) -> Result<&[Value], LoginError> {
        match self.0.get("aud") {
            Some(one @ Value::String(_)) => Ok(std::slice::from_ref(one)),
            Some(Value::Array(several)) if several.iter().all(Value::is_string) => Ok(several),
            _ => Err(bad_claim("aud", "a string or a list of strings")),
        }
    }

    /// Whether the JWT of `subject` makes this claim.
    pub(super) fn has(&self, claim: &Claim, subject: &str, groups_claim: &str) -> bool {
        match claim {
            Claim::Subject(wanted) => wanted == subject,
            Claim::Group(wanted) => self.texts(groups_claim).any(|group| group == wanted),
            // Some issuers name it `scp`, and some make it a list.
            Claim::Scope(wanted) => {
                let lists = self.texts("scope").chain(self.texts("scp"));
                lists.flat_map(|list| list.split(' ')).any(|scope| scope == wanted)
            }
        }
    }

    /// Returns the strings of a claim that is one or a list. Unless a claim has this very name, dots lead into objects.
    fn texts(&self, name: &str) -> impl Iterator<Item = &str> + use<'_> {
        let nested = || {
            let mut path = name.split('.');
            let outer = self.0.get(path.next()?)?;
            path.try_fold(outer, |value, name| value.get(name))
        };
        let values = match self.0.get(name).or_else(nested) {
            Some(Value::Array(several)) => several.as_slice(),
            Some(one) => std::slice::from_ref(one),
            None => &[],
        };
        values.iter().filter_map(Value::as_str)
    }
}

fn bad_claim(name: &str, expected: &str) -> LoginError {
    LoginError::Invalid(format!("the claim {name:?} of the JWT is missing, or is not {expected}"))
}
