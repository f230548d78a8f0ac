//! Turns an error into one sentence with a hint for fixing it.

use skein_client::{ConfirmError, ConnectError, ConsumeError, Error, Reason, RedriveError, SendError};

/// A refusal of the cluster, in words that fit the command better than the node's.
#[derive(Debug, thiserror::Error)]
#[error("{sentence} ({})", reason.as_str_name())]
pub(crate) struct RewordedError {
    sentence: String,
    reason: Reason,
}

impl RewordedError {
    pub(crate) const fn new(sentence: String, reason: Reason) -> Self {
        Self { sentence, reason }
    }
}

/// Returns the error's message, with a hint for fixing it.
pub(crate) fn explain(error: &anyhow::Error) -> String {
    let sentence = format!("{error:#}");
    // How tonic reports an answer that is HTTP, but not gRPC.
    let is_http =
        error.downcast_ref::<ConnectError>().is_some() && sentence.contains("grpc-status header missing");
    let of_port =
        is_http.then_some("that may be a node's HTTP port; give its port for clients, 7101 by default");
    let of_silence = sentence.ends_with("did not answer in time (DeadlineExceeded)").then_some(
        "`skein cluster status` shows whether all shards have leaders, and --timeout waits longer",
    );
    match of_port.or_else(|| hint(reason(error)?, &sentence)).or(of_silence) {
        Some(hint) => format!("{sentence}; {hint}"),
        None => sentence,
    }
}

/// Returns the reason for programs, if the cluster gave one.
pub(crate) fn reason(error: &anyhow::Error) -> Option<Reason> {
    error.chain().find_map(|cause| {
        let call = cause.downcast_ref::<Error>().map(Error::reason);
        let confirm = || cause.downcast_ref::<ConfirmError>().map(ConfirmError::reason);
        let send = || cause.downcast_ref::<SendError>().map(SendError::reason);
        let consume = || cause.downcast_ref::<ConsumeError>().map(ConsumeError::reason);
        let redrive = || cause.downcast_ref::<RedriveError>().map(RedriveError::reason);
        let connect = cause.downcast_ref::<ConnectError>().map(ConnectError::reason);
        let reworded = cause.downcast_ref::<RewordedError>().map(|reworded| reworded.reason);
        call.or(reworded).or_else(confirm).or_else(send).or_else(consume).or_else(redrive).or(connect)
    })
}

fn hint(reason: Reason, sentence: &str) -> Option<&'static str> {
    match reason {
        Reason::QueueNotFound => Some("see `skein queue list`"),
        Reason::TopicNotFound => Some("see `skein topic list`"),
        Reason::QueueExists => Some("`skein queue show` has its settings"),
        Reason::DeclarationDiffers => Some("`skein queue show` and `skein topic show` have the declaration"),
        Reason::GroupNotFound if sentence.contains("skein kafka-group") => None,
        Reason::GroupNotFound => Some("`skein queue show` has the groups of a queue"),
        Reason::NoLeader | Reason::NotLeader => Some("see `skein cluster status`, and try again"),
        Reason::CredentialsMissing => Some(
            "log in with --user or SKEIN_USER and SKEIN_PASSWORD, with SKEIN_TOKEN, with `skein login`, \
             or with a `skein context`",
        ),
        Reason::CredentialsInvalid => {
            Some("check SKEIN_USER, SKEIN_PASSWORD, SKEIN_TOKEN and `skein context show`")
        }
        Reason::LoginThrottled => Some("tokens and certificates are not throttled"),
        Reason::AccessDenied => {
            Some("an administrator can grant it with `skein permission set` or `skein user update --role`")
        }
        Reason::TlsRequired => {
            Some("give the cluster's CA with --ca or SKEIN_CA, or use --tls for a public CA")
        }
        Reason::TlsFailed => tls_hint(sentence),
        Reason::QuotaExceeded => Some("`skein user whoami` and `skein namespace list` show the quotas"),
        Reason::NamespaceNotFound => Some("see `skein namespace list`"),
        Reason::NamespaceInUse => {
            Some("`skein queue list` and `skein topic list` with --namespace show what it holds")
        }
        Reason::UserNotFound => Some("see `skein user list`"),
        Reason::UserExists => Some("change it with `skein user update` or `skein user set-password`"),
        Reason::ApiTokenNotFound | Reason::ApiTokenExists => {
            Some("`skein user show` lists the tokens of a user")
        }
        _ => None,
    }
}

/// Names the option behind a TLS failure. All TLS failures share one reason, so the message text has to distinguish
/// them.
fn tls_hint(sentence: &str) -> Option<&'static str> {
    let hints = [
        ("client certificate", "see --cert or SKEIN_CERT"),
        ("this client trusts", "see --ca or SKEIN_CA"),
        ("host name", "see --tls-server-name or SKEIN_TLS_SERVER_NAME"),
        (
            "speak TLS",
            "TLS is turned on by --ca, --tls, --cert, their SKEIN_ variables, https:// or the context",
        ),
    ];
    hints.into_iter().find(|(words, _)| sentence.contains(words)).map(|(_, hint)| hint)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_without_reason_stay_as_they_are() {
        let error = anyhow::anyhow!("the file is gone").context("cannot publish");
        assert_eq!(explain(&error), "cannot publish: the file is gone");
    }

    #[test]
    fn a_call_without_an_answer_points_to_the_status_of_the_cluster() {
        let error = anyhow::anyhow!("mq1:7101 did not answer in time (DeadlineExceeded)");
        assert!(explain(&error).contains("; `skein cluster status` shows"));
    }

    #[test]
    fn a_missing_kafka_group_gets_no_hint_about_the_groups_of_queues() {
        let sentence = "there is no Kafka group \"mail\"; see skein kafka-group list";
        assert_eq!(hint(Reason::GroupNotFound, sentence), None);
        assert!(hint(Reason::GroupNotFound, "there is no such group").is_some());
    }
}
