//! Tests of the authenticator as a whole, on tokio's paused clock.

mod jwts;
mod passwords;
mod scram_logins;

use std::time::Duration;

use skein_node_core::broker::{ApiToken, User};
use skein_node_env::{clock::TimeSource, disk::faulty::FaultyDisk, net::Tcp, random::Random};
use skein_proto::ids::UserId;
use tokio::time::Instant;

use super::*;

/// The wall time at which a test begins, in seconds.
const START_S: u64 = 1_000_000;

struct TokioTime(Instant);

impl TimeSource for TokioTime {
    fn monotonic(&self) -> Duration {
        self.0.elapsed()
    }

    fn wall(&self) -> Duration {
        Duration::from_secs(START_S) + self.0.elapsed()
    }
}

fn env() -> Env {
    let clock = Clock::from_source(Arc::new(TokioTime(Instant::now())));
    Env::new(clock, Random::seeded(1), Arc::new(FaultyDisk::new(1)), Arc::new(Tcp))
}

/// An authenticator, and the users that it is asked about.
struct Fixture {
    env: Env,
    authenticator: Authenticator,
    access: Arc<Access>,
}

impl Fixture {
    /// Has the users `ann` and `bob`, whose passwords are `ann's` and `bob's`.
    async fn new(env: Env, config: &AuthConfig) -> Self {
        let passwords = Passwords::with_iterations(&env, 2);
        let mut users = Vec::new();
        for (id, name) in [(1, "ann"), (2, "bob")] {
            let password = Some(passwords.hash(&format!("{name}'s")).await.unwrap());
            users.push(User { password, ..User::new(UserId::new(id), name.to_owned()) });
        }
        let authenticator = Authenticator::with_passwords(&env, config, passwords).unwrap();
        Self { env, authenticator, access: Arc::new(Access::with_users(users)) }
    }

    async fn plain() -> Self {
        Self::new(env(), &AuthConfig::default()).await
    }

    fn change_ann(&mut self, change: impl FnOnce(&mut User)) {
        let mut users: Vec<_> = self.access.users().cloned().collect();
        change(&mut users[0]);
        self.access = Arc::new(Access::with_users(users));
    }

    fn give_ann_a_token(&mut self, name: &str, expires_at_ms: Option<u64>) -> String {
        let (secret, digest) = new_token(self.env.random(), UserId::new(1));
        let token = ApiToken { digest, created_at_ms: 0, expires_at_ms };
        self.change_ann(|ann| drop(ann.tokens.insert(name.to_owned(), token)));
        secret
    }

    async fn login(&self, credentials: Credentials, remote: &str) -> Result<Login, LoginError> {
        self.authenticator.login(&credentials, Some(remote.parse().unwrap()), &self.access).await
    }

    async fn password(&self, user: &str, password: &str, remote: &str) -> Result<Login, LoginError> {
        self.login(Credentials::Password { user: user.to_owned(), password: password.to_owned() }, remote)
            .await
    }

    async fn token(&self, token: &str) -> Result<Login, LoginError> {
        self.login(Credentials::Token(token.to_owned()), "192.0.2.1:1").await
    }

    fn check(&self, login: &Login) -> Result<&User, LoginError> {
        login.check(&self.access, self.env.clock().wall_ms())
    }
}

#[track_caller]
fn assert_invalid<T: std::fmt::Debug>(result: Result<T, LoginError>, words: &str) {
    match result {
        Err(LoginError::Invalid(sentence)) => {
            assert!(sentence.contains(words), "{sentence:?} lacks {words:?}");
        }
        other => panic!("{other:?} instead of {words:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn a_token_logs_in_until_it_expires_or_is_revoked() {
    let mut fixture = Fixture::plain().await;
    let lasting = fixture.give_ann_a_token("lasting", None);
    let brief = fixture.give_ann_a_token("brief", Some((START_S + 5) * 1_000));
    assert_eq!(lasting.strip_prefix("skein_1_").map(str::len), Some(64));
    let (of_lasting, of_brief) =
        (fixture.token(&lasting).await.unwrap(), fixture.token(&brief).await.unwrap());
    assert_eq!((&**of_brief.name(), of_brief.method()), ("ann", "token"));
    assert_ne!(of_lasting, of_brief);

    tokio::time::advance(Duration::from_secs(5)).await;
    assert_invalid(fixture.check(&of_brief), "expired");
    assert_invalid(fixture.token(&brief).await, "expired");
    assert!(fixture.check(&of_lasting).is_ok());

    // Another token of the same name is not the same token.
    fixture.give_ann_a_token("lasting", None);
    assert_invalid(fixture.check(&of_lasting), "revoked");
    assert_invalid(fixture.token(&lasting).await, "revoked");
}

#[tokio::test(start_paused = true)]
async fn a_token_that_differs_in_any_way_is_refused() {
    let mut fixture = Fixture::plain().await;
    let token = fixture.give_ann_a_token("one", None);
    for prefix in ["skein_2_", "skein_9_", "skein_01_", "skein__", "skein_"] {
        assert_invalid(fixture.token(&token.replace("skein_1_", prefix)).await, "API token is wrong");
    }
    assert_invalid(fixture.token(&token[..token.len() - 1]).await, "API token is wrong");
    assert_invalid(fixture.token("a.b.c").await, "accepts no JWTs");
}

#[tokio::test(start_paused = true)]
async fn a_certificate_logs_in_the_user_that_it_names_and_not_a_later_namesake() {
    let mut fixture = Fixture::plain().await;
    let certificate = |name: &str| Credentials::Certificate(name.into());
    let login = fixture.login(certificate("ann"), "192.0.2.1:1").await.unwrap();
    assert_eq!((login.user_id(), login.method()), (UserId::new(1), "certificate"));
    assert_invalid(fixture.login(certificate("eve"), "192.0.2.1:1").await, r#""eve", who does not exist"#);
    fixture.change_ann(|ann| ann.id = UserId::new(3));
    assert_invalid(fixture.check(&login), "deleted");
}
