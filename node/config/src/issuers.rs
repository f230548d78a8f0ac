//! The OpenID providers whose JWTs log users in: the sections `[[auth.issuers]]`.

use std::{
    net::IpAddr,
    path::{Path, PathBuf},
};

use hyper::Uri;
use serde::Deserialize;
use toml::Spanned;

use super::{
    paths::Paths,
    values::{Contradiction, check_user, refuse},
};

/// The directory, in `data_dir`, with the last keys of each issuer.
const KEYS_DIR: &str = "issuers";

/// An issuer whose keys the node discovers.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct IssuerConfig {
    /// The value of `iss`, below which the discovery document is.
    pub url: String,
    /// A value of `aud`.
    pub audience: String,
    /// The CAs of its HTTPS. `None`: those of the system.
    pub ca: Option<PathBuf>,
    /// The hosts, besides its own, that may serve its keys, and its tokens to the console.
    pub other_hosts: Vec<String>,
    /// The claim that is the subject.
    pub user_claim: String,
    /// The claim that lists the subject's groups.
    pub groups_claim: String,
    /// The first rule that matches decides the user. If there is none, the subjects of users in the catalog do.
    pub users: Vec<UserRule>,
    /// The directory with its last keys.
    pub keys_dir: PathBuf,
    /// `None`: the console has no login button for it.
    pub console: Option<ConsoleClient>,
}

/// The console as a public OAuth client of an issuer.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ConsoleClient {
    /// The id under which it is registered there.
    pub client_id: String,
    /// The scopes that it asks for, besides `openid`.
    #[serde(default)]
    pub scopes: Vec<String>,
    /// The issuer's name on the button. `None`: its host.
    pub label: Option<String>,
}

/// Lets the JWTs that have a claim log in as a user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UserRule {
    /// The claim that a JWT must have.
    pub claim: Claim,
    /// The user's name.
    pub user: String,
}

/// A statement of a JWT about its holder.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Claim {
    /// It is in this group.
    Group(String),
    /// It has this scope.
    Scope(String),
    /// It is this subject.
    Subject(String),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct IssuerFile {
    url: Spanned<String>,
    audience: Option<Spanned<String>>,
    ca: Option<Spanned<String>>,
    #[serde(default)]
    other_hosts: Vec<Spanned<String>>,
    user_claim: Option<Spanned<String>>,
    groups_claim: Option<Spanned<String>>,
    #[serde(default)]
    users: Vec<RuleFile>,
    console: Option<ConsoleClient>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RuleFile {
    group: Option<String>,
    scope: Option<String>,
    subject: Option<String>,
    user: Spanned<String>,
}

impl IssuerConfig {
    /// Returns a URL of the issuer, unless the node must not call it. The error follows the URL in a sentence.
    pub fn callable(&self, url: &str) -> Result<Uri, String> {
        let (url, own) = (parse_url(url)?, parse_url(&self.url)?);
        let host = url.host().unwrap_or_default();
        let mut hosts = self.other_hosts.iter().map(String::as_str).chain(own.host());
        if url.scheme() != own.scheme() {
            return Err("has another scheme than the issuer".to_owned());
        }
        if !hosts.any(|allowed| allowed.eq_ignore_ascii_case(host)) {
            return Err(format!(
                "is on another host than the issuer; if that is right, add {host:?} to other_hosts"
            ));
        }
        Ok(url)
    }

    /// Returns the origins that [`Self::callable`] allows, as sources of a content security policy.
    pub fn origins(&self) -> Vec<String> {
        let Ok(own) = parse_url(&self.url) else { return Vec::new() };
        let hosts = own.host().into_iter().chain(self.other_hosts.iter().map(String::as_str));
        hosts.map(|host| format!("{}://{host}:*", own.scheme_str().unwrap_or_default())).collect()
    }
}

fn is_host_name(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-".contains(&byte))
}

fn parse_url(text: &str) -> Result<Uri, &'static str> {
    let url =
        text.parse::<Uri>().ok().filter(|url| url.authority().is_some_and(|at| !at.as_str().contains('@')));
    let url = url.ok_or("is no URL such as \"https://id.example.org\"")?;
    let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
    let is_loopback = host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    match url.scheme_str() {
        Some("https") => Ok(url),
        Some("http") if is_loopback => Ok(url),
        _ => Err("does not begin with https://, so keys could be forged on their way"),
    }
}

/// Checks all issuers. `of_file` is the issuer of `[auth.jwt]`.
pub(super) fn check_all(
    files: &[IssuerFile],
    of_file: Option<&str>,
    paths: &Paths<'_>,
    data_dir: &Path,
) -> Result<Vec<IssuerConfig>, Contradiction> {
    let mut issuers: Vec<IssuerConfig> = Vec::new();
    for file in files {
        let issuer = file.check(paths, data_dir)?;
        let url = &issuer.url;
        if of_file == Some(url) || issuers.iter().any(|other| other.url == *url) {
            return refuse(&file.url, format!("the issuer {url:?} is listed twice; leave one of them out"));
        }
        // Otherwise one issuer could sign for the subjects of another.
        let without_rules =
            issuers.iter().find(|other| other.users.is_empty()).map(|other| other.url.as_str());
        if let Some(other) = of_file.or(without_rules).filter(|_| issuer.users.is_empty()) {
            let message = format!(
                "the issuer {url:?} needs `users`, since the subjects of `skein user jwt` are those of {other:?}"
            );
            return refuse(&file.url, message);
        }
        issuers.push(issuer);
    }
    Ok(issuers)
}

impl IssuerFile {
    fn check(&self, paths: &Paths<'_>, data_dir: &Path) -> Result<IssuerConfig, Contradiction> {
        let url = self.url.get_ref();
        let is_base = !url.contains(['?', '#']) && !url.contains("/.well-known/");
        let problem =
            parse_url(url).err().or((!is_base).then_some("must be the value of `iss` in the tokens"));
        if let Some(problem) = problem {
            return refuse(&self.url, format!("auth.issuers: url {problem}"));
        }
        let text = |field: &str, given: Option<&Spanned<String>>, default: &str| match given {
            Some(given) if given.get_ref().is_empty() => {
                refuse(given, format!("auth.issuers: {field} is empty; leave it out for {default:?}"))
            }
            given => Ok(given.map_or(default, |given| given.get_ref()).to_owned()),
        };
        if let Some(wrong) = self.other_hosts.iter().find(|host| !is_host_name(host.get_ref())) {
            return refuse(
                wrong,
                "auth.issuers: other_hosts takes host names without scheme, port or wildcard",
            );
        }
        if let Some(problem) = self.console.as_ref().and_then(|console| console.problem(url)) {
            return refuse(&self.url, format!("auth.issuers: console {problem}"));
        }
        Ok(IssuerConfig {
            url: url.clone(),
            audience: text("audience", self.audience.as_ref(), "skein")?,
            ca: paths.resolve_optional("auth.issuers: ca", self.ca.as_ref())?,
            other_hosts: self.other_hosts.iter().map(|host| host.get_ref().clone()).collect(),
            user_claim: text("user_claim", self.user_claim.as_ref(), "sub")?,
            groups_claim: text("groups_claim", self.groups_claim.as_ref(), "groups")?,
            users: self.users.iter().map(RuleFile::check).collect::<Result<_, _>>()?,
            keys_dir: data_dir.join(KEYS_DIR),
            console: self.console.clone(),
        })
    }
}

impl ConsoleClient {
    fn problem(&self, issuer: &str) -> Option<&'static str> {
        if self.client_id.is_empty() {
            Some("has an empty client_id")
        } else if self.scopes.iter().any(|scope| scope.is_empty() || scope.contains(char::is_whitespace)) {
            Some("takes its scopes as a list of single words")
        } else if !parse_url(issuer).is_ok_and(|url| url.host().is_some_and(is_host_name)) {
            Some(
                "needs an issuer with a DNS name or an IPv4 address, since a browser's policy can allow no other",
            )
        } else {
            None
        }
    }
}

impl RuleFile {
    fn check(&self) -> Result<UserRule, Contradiction> {
        let claim = match (self.group.clone(), self.scope.clone(), self.subject.clone()) {
            (Some(group), None, None) => Claim::Group(group),
            (None, Some(scope), None) if !scope.contains(' ') => Claim::Scope(scope),
            (None, None, Some(subject)) => Claim::Subject(subject),
            _ => {
                return refuse(
                    &self.user,
                    "auth.issuers: a rule needs exactly one group, one scope or one subject",
                );
            }
        };
        let (Claim::Group(value) | Claim::Scope(value) | Claim::Subject(value)) = &claim;
        if value.is_empty() || value.ends_with('*') {
            return refuse(
                &self.user,
                format!("auth.issuers: a rule has {value:?}; write a whole value, no pattern"),
            );
        }
        Ok(UserRule { claim, user: check_user("auth.issuers", &self.user)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NodeConfig;

    const GOOD: &str = r#"data_dir = "data"
advertise = { grpc = "new:7101", http = "new:7201" }
listen = { grpc = "127.0.0.1:7101", http = "127.0.0.1:7201" }
[[auth.issuers]]
url = "https://id.example.org/shop"
"#;

    fn parse(text: &str) -> Result<Vec<IssuerConfig>, String> {
        let parsed = NodeConfig::parse(Path::new("node.toml"), text, None);
        parsed.map(|config| config.auth.issuers).map_err(|error| error.to_string())
    }

    #[test]
    fn a_node_calls_only_the_hosts_of_its_configuration() {
        let issuer = parse(&format!("{GOOD}other_hosts = ['keys.example.org']")).unwrap().remove(0);
        assert_eq!((&*issuer.audience, &*issuer.keys_dir), ("skein", Path::new("data/issuers")));
        for (url, is_callable) in [
            ("https://ID.example.org:8443/keys?v=2", true),
            ("https://keys.example.org/", true),
            ("http://id.example.org/keys", false),
            ("http://127.0.0.1/keys", false),
            ("https://id.example.org.example.com/keys", false),
            ("https://id.example.org@example.com/keys", false),
            ("/keys", false),
        ] {
            assert_eq!(issuer.callable(url).is_ok(), is_callable, "{url}");
        }
        assert_eq!(issuer.origins(), ["https://id.example.org:*", "https://keys.example.org:*"]);
    }

    #[test]
    fn mistakes_are_refused_with_their_line() {
        let other = |url: &str| format!("[[auth.issuers]]\nurl = '{url}'");
        let cases = [
            (other("http://id.example.org"), ":7: auth.issuers: url does not begin with https://"),
            (other("https://a/.well-known/openid-configuration"), "must be the value of `iss`"),
            (other("https://id.example.org/shop"), "is listed twice"),
            (other("https://other.example.org"), "needs `users`, since the subjects of `skein user jwt`"),
            ("audience = ''".to_owned(), ":6: auth.issuers: audience is empty"),
            ("other_hosts = ['a; script-src b']".to_owned(), "takes host names"),
            ("console = { client_id = '' }".to_owned(), "console has an empty client_id"),
            ("console = { client_id = 'a', scopes = ['b c'] }".to_owned(), "a list of single words"),
            ("users = [{ user = 'ops' }]".to_owned(), "exactly one group, one scope or one subject"),
            ("users = [{ scope = 'a b', user = 'ops' }]".to_owned(), "exactly one group, one scope"),
            ("users = [{ group = 'team-*', user = 'ops' }]".to_owned(), "write a whole value, no pattern"),
            ("users = [{ group = 'a', user = '' }]".to_owned(), "is not the name of a user"),
        ];
        for (lines, expected) in cases {
            let refused = parse(&format!("{GOOD}{lines}")).unwrap_err();
            assert!(refused.contains(expected), "{refused}");
        }
        assert!(parse(&format!("{GOOD}console = {{ client_id = 'a' }}")).unwrap()[0].console.is_some());
        assert!(parse(&format!("{GOOD}console = {{ client_id = 'a', client_secret = 'b' }}")).is_err());
    }
}
