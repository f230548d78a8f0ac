//! Manages the JWT subjects that map to each user.

use skein_proto::{
    broker::{self, Reason, jwt_subjects_client::JwtSubjectsClient},
    features::FeatureLevel,
};
use tonic::Code;

use crate::{
    client::{Client, Repeat},
    error::{Cause, Error},
};

/// The JWTs that log in as a user, by their subject: the claim `sub`, or the one that `auth.jwt.user_claim` names.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct JwtSubjects {
    /// The subjects, sorted.
    pub subjects: Vec<String>,
    /// Whether the subjects have never been set. The user's name is then its subject, unless that name is another
    /// user's subject, or the user is `admin` and has a password.
    pub is_default: bool,
}

impl Client {
    /// Returns the subjects of the JWTs that log in as a user.
    ///
    /// # Errors
    /// When there is no such user, the caller may not see it, or the node is too old ([`Reason::NodeTooOld`]).
    pub async fn jwt_subjects(&self, user: &str) -> Result<JwtSubjects, Error> {
        let answer = self.call(Repeat::Reads, None, |channel| {
            let request = broker::GetJwtSubjectsRequest { user: user.to_owned() };
            async move { JwtSubjectsClient::new(channel).get_jwt_subjects(request).await }
        });
        match answer.await {
            Ok(broker::GetJwtSubjectsResponse { subjects, is_default }) => {
                Ok(JwtSubjects { subjects, is_default })
            }
            Err(error) if error.cause().code == Code::Unimplemented => {
                let sentence = "the node runs a version without JWT subjects; upgrade every node";
                Err(Error::NotAccepted(Cause::new(Code::Unimplemented, Reason::NodeTooOld, sentence)))
            }
            Err(error) => Err(error),
        }
    }

    /// Replaces the subjects of the JWTs that log in as a user, and ends the streams of the removed subjects. With no
    /// subjects, no JWT logs in as the user.
    ///
    /// # Errors
    /// When there is no such user, a subject is invalid or another user's, the caller is no administrator, or the
    /// cluster is below feature level 7.
    pub async fn set_jwt_subjects(&self, user: &str, subjects: &[impl AsRef<str>]) -> Result<(), Error> {
        let subjects = subjects.iter().map(|subject| subject.as_ref().to_owned()).collect();
        let request = broker::SetJwtSubjectsRequest { user: user.to_owned(), subjects };
        self.require_level(FeatureLevel::LOGIN_RECORDS, "JWT subjects").await?;
        let answer = self.call(Repeat::Always, None, |channel| {
            let request = request.clone();
            async move { JwtSubjectsClient::new(channel).set_jwt_subjects(request).await }
        });
        answer.await.map(drop)
    }
}
