//! Prints join tokens, their states, and which nodes have the CA's key.

use std::time::SystemTime;

use indicatif::HumanDuration;
use serde_json::{Value, json};
use skein_client::{
    CaKeyHolders, Client, InvitationList, InvitationState, InvitationStatus, JoinTicket, JoinTokenOptions,
    NodeId,
};

use crate::output::{Output, age, unix_ms};

/// The prefix of a secure cluster's join token. Such a token contains the cluster's address, so the new node needs no
/// configuration file.
const SELF_CONTAINED_TOKEN_PREFIX: &str = "skein1_";

/// Advice for when no node has the CA's key.
const NO_KEY_ADVICE: &str =
    "a new node needs a certificate of its own, unless the key is copied to a member's tls.ca_key";

/// The flags of the commands that make a join token.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct TokenFlags {
    /// Send the new node the CA's key, so that it can admit nodes too. The key signs certificates for any node and any
    /// user, and cannot be revoked.
    #[arg(long)]
    pub with_ca_key: bool,
}

impl TokenFlags {
    fn options(self) -> JoinTokenOptions {
        JoinTokenOptions::default().with_ca_key(self.with_ca_key)
    }
}

pub(super) async fn invite(
    client: &Client,
    replaces: Option<NodeId>,
    flags: TokenFlags,
    output: &Output,
) -> anyhow::Result<()> {
    let ticket = client.invite_node(replaces, flags.options()).await?;
    show_ticket(client, &ticket, replaces, flags, output).await
}

pub(super) async fn reinvite(
    client: &Client,
    node: NodeId,
    flags: TokenFlags,
    output: &Output,
) -> anyhow::Result<()> {
    let replaces = client.topology_of_leaders().await?.node(node).and_then(|invited| invited.replaces);
    let ticket = client.renew_invitation(node, flags.options()).await?;
    if ticket.node != node {
        output.note(&format!(
            "the old token had obtained a certificate for node {node}; to void that too, the node gets the id {}",
            ticket.node
        ));
    }
    show_ticket(client, &ticket, replaces, flags, output).await
}

/// Returns a warning if the node that is about to leave is the only one known to have the CA's key.
pub(crate) async fn last_holder_warning(client: &Client, leaving: NodeId) -> Option<String> {
    last_holder_text(&client.invitations().await.ok()?.ca_key?, leaving)
}

/// Formats one line for each invitation that needs attention and for the CA's key, after an empty line.
pub(super) fn text(list: &InvitationList) -> String {
    let holders = list.ca_key.as_ref().map(holders_text);
    let lines = list.invitations.iter().filter_map(invitation_text).chain(holders);
    let lines: String = lines.map(|line| format!("\n{line}")).collect();
    if lines.is_empty() { lines } else { format!("\n{lines}") }
}

/// Adds the keys for invitations to the status. They are null if the list could not be read.
pub(super) fn add_to_status(status: &mut Value, list: Option<&InvitationList>) {
    let value = |invitation: &InvitationStatus| {
        json!({
            "node_id": invitation.node.get(),
            "state": invitation.state.name(),
            "expires_at_ms": invitation.expires_at.map(unix_ms),
            "with_ca_key": invitation.with_ca_key,
            "used_at_ms": invitation.used_at.map(unix_ms),
            "used_from": invitation.used_from,
            "ca_key_sent": invitation.ca_key_sent,
        })
    };
    let ids = |nodes: &[NodeId]| nodes.iter().map(|node| node.get()).collect::<Vec<_>>();
    let holders = |holders: &CaKeyHolders| {
        let (known, unknown) = (ids(&holders.nodes), ids(&holders.unknown));
        json!({ "node_ids": known, "unknown_node_ids": unknown })
    };
    status["invitations"] = json!(list.map(|list| list.invitations.iter().map(value).collect::<Vec<_>>()));
    status["ca_key"] = json!(list.and_then(|list| list.ca_key.as_ref()).map(holders));
}

async fn show_ticket(
    client: &Client,
    ticket: &JoinTicket,
    replaces: Option<NodeId>,
    flags: TokenFlags,
    output: &Output,
) -> anyhow::Result<()> {
    let (node, token) = (ticket.node, &ticket.join_token);
    // The token is shown only now, so print it even if the other details cannot be fetched.
    let (topology, list) = tokio::join!(client.topology_of_leaders(), client.invitations());
    let (topology, list) = (topology.ok(), list.ok());
    let up = replaces.filter(|replaced| {
        topology.as_ref().and_then(|topology| topology.node(*replaced)).is_some_and(|old| old.reachable)
    });
    let mut listed = list.iter().flat_map(|list| &list.invitations);
    let expires_at =
        listed.find(|invitation| invitation.node == node).and_then(|invitation| invitation.expires_at);
    let value = json!({
        "node_id": node.get(),
        "join_token": token,
        "replaces_node_id": replaces.map(NodeId::get),
        "replaced_is_up": up.is_some(),
        "expires_at_ms": expires_at.map(unix_ms),
        "with_ca_key": flags.with_ca_key,
    });
    output.result(&value, || {
        let purpose = replaces.map(|replaced| format!(", to take the place of node {replaced}"));
        let start = match token.starts_with(SELF_CONTAINED_TOKEN_PREFIX) {
            true => format!("on its machine:\n  skein-node run --join-token {token} --data-dir DIR"),
            false => format!("with an empty data_dir:\n  skein-node run --config FILE --join-token {token}"),
        };
        let lines = [
            Some(format!("node {node} may join{}; start it {start}", purpose.unwrap_or_default())),
            Some("and see it come: skein cluster wait".to_owned()),
            expires_at.map(|_| {
                format!(
                    "the token admits one node within an hour; for a new one: skein cluster reinvite {node}"
                )
            }),
            flags.with_ca_key.then(|| "whoever uses the token first gets the CA's key".to_owned()),
            up.map(|old| {
                format!("node {old} is up: it serves until node {node} has its replicas, and is removed then")
            }),
        ];
        lines.into_iter().flatten().collect::<Vec<_>>().join("\n")
    })?;
    let Some(holders) = list.and_then(|list| list.ca_key) else { return Ok(()) };
    if holders.nodes.is_empty() {
        output.note(&holders_text(&holders));
    } else if let Some(warning) =
        replaces.and_then(|old| last_holder_text(&holders, old)).filter(|_| !flags.with_ca_key)
    {
        output.note(&format!("{warning}; to pass the key on: skein cluster reinvite {node} --with-ca-key"));
    }
    Ok(())
}

fn last_holder_text(holders: &CaKeyHolders, leaving: NodeId) -> Option<String> {
    let may_have_key = holders.nodes.contains(&leaving) || holders.unknown.contains(&leaving);
    (may_have_key && holders.nodes.iter().all(|holder| *holder == leaving)).then(|| {
        format!("no node but {leaving} is known to have the CA's key: once it is gone, {NO_KEY_ADVICE}")
    })
}

fn holders_text(CaKeyHolders { nodes, unknown, .. }: &CaKeyHolders) -> String {
    let named = |nodes: &[NodeId]| {
        let ids: Vec<_> = nodes.iter().map(NodeId::to_string).collect();
        format!("node{} {}", if ids.len() == 1 { "" } else { "s" }, ids.join(", "))
    };
    match (nodes.is_empty(), unknown.is_empty()) {
        (true, true) => format!("no node has the CA's key: {NO_KEY_ADVICE}"),
        (true, false) => {
            format!("no node has the CA's key, except perhaps {}: {NO_KEY_ADVICE}", named(unknown))
        }
        (false, true) => format!("the CA's key is on {}", named(nodes)),
        (false, false) => format!("the CA's key is on {}, and perhaps on {}", named(nodes), named(unknown)),
    }
}

/// Returns `None` for a node that has joined without the CA's key.
fn invitation_text(invitation: &InvitationStatus) -> Option<String> {
    let InvitationStatus {
        node, state, expires_at, with_ca_key, used_at, ref used_from, ca_key_sent, ..
    } = *invitation;
    let from = used_from.as_ref().map(|address| format!(" from {address}")).unwrap_or_default();
    let used = used_at.map(|at| format!("used {} ago{from}", age(at)));
    let key = match (ca_key_sent, with_ca_key) {
        (true, _) => Some("the CA's key was sent".to_owned()),
        (false, true) if state == InvitationState::Open => Some("grants the CA's key".to_owned()),
        (false, _) => None,
    };
    let left = |at: SystemTime| HumanDuration(at.duration_since(SystemTime::now()).unwrap_or_default());
    let expires = expires_at.map_or_else(
        || "does not expire below feature level 7".to_owned(),
        |at| format!("expires in {}", left(at)),
    );
    let parts = match state {
        InvitationState::Open => [Some("open".to_owned()), Some(expires), key, None],
        InvitationState::Used => [used, key, Some("not joined yet".to_owned()), Some(expires)],
        InvitationState::Expired => [
            Some("expired".to_owned()),
            used,
            key,
            Some(format!("get a new token with skein cluster reinvite {node}")),
        ],
        _ if ca_key_sent => [Some(state.name().to_owned()), used, key, None],
        _ => return None,
    };
    Some(format!("invitation of node {node}: {}", parts.into_iter().flatten().collect::<Vec<_>>().join("; ")))
}
