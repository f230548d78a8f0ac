//! Chooses the hosts in a new node's certificate: those that the members share, and its own, but no other member's.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use futures::future;
use skein_node_env::watches::ReadWatch as _;
use skein_node_service_base::{Error, ErrorKind, NodeHandles, errors};
use skein_node_tls::pki::{Certificate, Host};
use skein_proto::{ids::NodeId, schema::node::Reason};

use super::tls_files;

/// The most hosts that a node may ask for: those for peers, HTTP, gRPC and Kafka, and for 16 listeners.
const HOSTS_MAX: usize = 20;

/// The longest DNS name.
const HOST_BYTES_MAX: usize = 253;

/// How long a member may take to show its certificate. The node that joins waits 5 s for its answer.
const HANDSHAKE_WAIT_MAX: Duration = Duration::from_secs(2);

/// The hosts of the members, by seat: a node and the one that replaces it may have the same.
pub(crate) struct MemberHosts(BTreeMap<NodeId, Seat>);

struct Seat {
    /// The newest node that has the seat.
    node: NodeId,
    /// Where other nodes reach it.
    peer: BTreeSet<Host>,
    /// Where anybody is told to reach it.
    advertised: BTreeSet<Host>,
    /// The hosts in its certificate; `None` if it is down.
    certified: Option<BTreeSet<Host>>,
    /// Whether that is the certificate of a node that formed the cluster.
    is_founder: bool,
}

impl MemberHosts {
    /// Reads the addresses of all members, and the certificates of those that are up.
    pub(crate) async fn gather(handles: &NodeHandles) -> Result<Self, Error> {
        let members = handles.connections.members().current().clone();
        let versions = handles.sightings.current().versions.clone();
        let certificates = future::join_all(members.keys().map(|id| certificate_of(handles, *id))).await;
        let catalog = handles.groups.catalog();
        let known: BTreeMap<NodeId, (NodeId, bool)> = catalog.replica().with_catalog(|catalog| {
            catalog.nodes().map(|(id, node)| (id, (node.seat, node.token.is_empty()))).collect()
        });
        // The Kafka host of a single node is usually that of a balancer, with a port for each node.
        let has_several = members.len() > 1;
        let mut seats = BTreeMap::new();
        for ((id, addresses), certificate) in members.into_iter().zip(certificates) {
            let Some(&(seat, is_founder)) = known.get(&id) else { continue };
            let seat = seats.entry(seat).or_insert_with(|| Seat::new(id));
            let kafka =
                versions.get(&id).and_then(|report| report.kafka_address.as_ref()).filter(|_| has_several);
            let listeners = handles.connections.listeners();
            let named = listeners.ids(id).into_iter().filter_map(|listener| listeners.get(id, &listener));
            let named: Vec<_> = named.filter(|_| has_several).collect();
            let all =
                [&addresses.grpc, &addresses.http, &addresses.clients].into_iter().chain(kafka).chain(&named);
            seat.node = id;
            seat.peer.extend(Host::of_address(&addresses.grpc));
            seat.advertised.extend(all.filter_map(|address| Host::of_address(address).ok()));
            if let Some(certificate) = certificate {
                (seat.certified, seat.is_founder) =
                    (Some(certificate.hosts().iter().cloned().collect()), is_founder);
            }
        }
        // The catalog has a quorum, so a second certificate can be had, unless there is only one voter.
        let voters = catalog.known_replicas().voters;
        let voting: BTreeSet<_> = voters.iter().filter_map(|id| Some(known.get(id)?.0)).collect();
        if seats.values().filter(|seat| seat.certified.is_some()).count() < voting.len().clamp(1, 2) {
            let message = format!(
                "node {} cannot compare the certificates of the members, because too few answer; try again",
                handles.node
            );
            return Err(Error::new(ErrorKind::Unavailable, Reason::Busy, message));
        }
        Ok(Self(seats))
    }

    /// Returns the hosts for the node that will have this seat. `common` are those that the CA records for all nodes.
    ///
    /// # Errors
    /// If it asks for a malformed host, or for one of another member, unless it calls from that address.
    pub(crate) fn for_new_node(
        &self,
        seat: NodeId,
        asked: &[String],
        caller: Option<IpAddr>,
        common: &[Host],
    ) -> Result<Vec<Host>, Error> {
        if asked.len() > HOSTS_MAX || asked.iter().any(|host| host.len() > HOST_BYTES_MAX) {
            let message = format!("a node has at most {HOSTS_MAX} hosts, of at most {HOST_BYTES_MAX} bytes");
            return Err(errors::invalid_setting(message));
        }
        let mut hosts = self.shared();
        hosts.extend(common.iter().cloned());
        for text in asked {
            let host = text.parse::<Host>().map_err(|error| errors::invalid_setting(error.to_string()))?;
            if host.is_wildcard() {
                return Err(errors::invalid_setting(format!("{host} is not the host of one node")));
            }
            let is_callers =
                host.is_loopback() || caller.is_some_and(|ip| host == Host::Ip(ip.to_canonical()));
            let is_inherited = self.0.get(&seat).is_some_and(|replaced| replaced.advertised.contains(&host));
            let is_allowed = is_callers || is_inherited || hosts.contains(&host);
            if let Some(owner) = self.owner(&host, seat).filter(|_| !is_allowed) {
                let message = format!(
                    "{host} is the host of node {owner}; advertise another one, replace that node (skein cluster \
                     replace {owner}), or bring a certificate from skein-node certificate"
                );
                return Err(Error::new(ErrorKind::AlreadyExists, Reason::NodeConflict, message));
            }
            hosts.insert(host);
        }
        Ok(hosts.into_iter().collect())
    }

    /// Returns the hosts in the members' certificates that stand for the whole cluster.
    fn shared(&self) -> BTreeSet<Host> {
        let mut seen: Vec<_> =
            self.0.iter().filter_map(|(id, seat)| Some((*id, seat, seat.certified.as_ref()?))).collect();
        // Older versions gave a node that joined only its own hosts, so such a certificate tells nothing.
        seen.retain(|(_, seat, certified)| {
            seat.is_founder
                || certified.iter().any(|host| !host.is_loopback() && !seat.advertised.contains(host))
        });
        let is_shared = |host: &Host| match seen[..] {
            [(id, only, _)] => !only.is_alias(host, id),
            _ => {
                seen.iter().filter(|(_, _, certified)| certified.contains(host)).count() > 1
                    && seen.iter().all(|(_, seat, certified)| !seat.is_founder || certified.contains(host))
            }
        };
        // Some operators list the hosts of all nodes in each certificate.
        let is_one_nodes = |host: &Host| {
            self.0.values().any(|seat| seat.peer.contains(host))
                || self.0.values().filter(|seat| seat.advertised.contains(host)).count() == 1
        };
        let all = seen.iter().flat_map(|(_, _, certified)| certified.iter());
        all.filter(|host| is_shared(host) && !is_one_nodes(host)).cloned().collect()
    }

    /// Returns a member, other than that of `seat`, that clients recognise by this host.
    fn owner(&self, host: &Host, seat: NodeId) -> Option<NodeId> {
        let others = || self.0.iter().filter(|(id, _)| **id != seat).map(|(_, other)| other);
        let advertisers: Vec<_> = others().filter(|other| other.advertised.contains(host)).collect();
        let is_certified = |other: &&Seat| other.certified.as_ref().is_some_and(|hosts| hosts.contains(host));
        let certified: Vec<_> = others().filter(is_certified).collect();
        match (&advertisers[..], &certified[..]) {
            ([only], _) | ([], [only]) => Some(only.node),
            // All members run on that machine, or behind that balancer.
            (all, _) if all.len() == others().count() => None,
            (several, _) => several.iter().find(|other| other.peer.contains(host)).map(|other| other.node),
        }
    }
}

impl Seat {
    const fn new(node: NodeId) -> Self {
        Self { node, peer: BTreeSet::new(), advertised: BTreeSet::new(), certified: None, is_founder: false }
    }

    /// Whether a name seems to be this node's own, for lack of a second certificate to compare with: its first label
    /// is that of an advertised name, or ends with the number of the seat.
    fn is_alias(&self, host: &Host, seat: NodeId) -> bool {
        first_label(host).is_some_and(|label| {
            label.ends_with(&seat.to_string())
                || self.advertised.iter().any(|own| first_label(own) == Some(label))
        })
    }
}

fn first_label(host: &Host) -> Option<&str> {
    match host {
        Host::Name(name) => name.split('.').next(),
        Host::Ip(_) => None,
    }
}

async fn certificate_of(handles: &NodeHandles, node: NodeId) -> Option<Certificate> {
    let connections = &handles.connections;
    if node == handles.node {
        let path = &connections.tls()?.config().cert;
        return tls_files::certificates(connections.env(), "tls.cert", path).ok()?.into_iter().next();
    }
    // The new node may already listen where a dead one did, and it answers no handshake yet.
    let is_up = handles.sightings.current().reachable.contains(&node);
    if !is_up {
        return None;
    }
    Certificate::from_der(&connections.certificate_of(node, HANDSHAKE_WAIT_MAX).await?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEW_SEAT: u64 = 9;

    /// Returns founders with their advertised hosts, the peer host first, and the hosts in their certificates.
    fn members(all: &[(&str, &str)]) -> MemberHosts {
        let hosts = |text: &str| text.split(' ').map(|host| host.parse().unwrap()).collect::<Vec<Host>>();
        let seat = |(id, (advertised, certified)): (u64, &(&str, &str))| {
            let (node, advertised) = (NodeId::new(id), hosts(advertised));
            let certified = (*certified != "down").then(|| hosts(certified).into_iter().collect());
            let peer = BTreeSet::from([advertised[0].clone()]);
            (
                node,
                Seat {
                    node,
                    peer,
                    advertised: advertised.into_iter().collect(),
                    certified,
                    is_founder: true,
                },
            )
        };
        MemberHosts((1..).zip(all).map(seat).collect())
    }

    fn granted(members: &MemberHosts, seat: u64, asked: &str) -> Result<String, String> {
        let asked: Vec<_> = asked.split_terminator(' ').map(str::to_owned).collect();
        let hosts = members.for_new_node(NodeId::new(seat), &asked, "::ffff:10.0.0.4".parse().ok(), &[]);
        let hosts = hosts.map_err(|error| error.message().to_owned())?;
        Ok(hosts.iter().map(Host::to_string).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn a_new_node_gets_the_hosts_that_the_members_share() {
        let cases: [(&[(&str, &str)], &str); 6] = [
            (
                &[("a", "a lb *.zone 10.1.1.1 extra"), ("b", "b lb *.zone 10.1.1.1"), ("c", "down")],
                "*.zone lb 10.1.1.1",
            ),
            (&[("a", "a lb pair"), ("b", "b lb pair"), ("c", "c lb")], "lb"),
            (&[("a a.out", "a a.out b c lb"), ("b", "a a.out b c lb"), ("c", "down")], "lb"),
            (&[("a", "a lb"), ("a", "a lb"), ("c", "down")], "lb"),
            (&[("a lb", "a lb"), ("b lb", "b lb")], "lb"),
            (&[("a.in 10.0.0.1", "a.in a a.out queue-1.out 10.0.0.1 lb *.zone")], "*.zone lb"),
        ];
        for (all, shared) in cases {
            assert_eq!(granted(&members(all), NEW_SEAT, "").unwrap(), shared, "{all:?}");
        }
    }

    #[test]
    fn a_node_that_joined_without_the_shared_hosts_does_not_keep_them_from_the_next() {
        let mut members = members(&[("a", "a lb"), ("b", "b lb"), ("c", "c")]);
        assert_eq!(granted(&members, NEW_SEAT, "").unwrap(), "");
        members.0.get_mut(&NodeId::new(3)).unwrap().is_founder = false;
        assert_eq!(granted(&members, NEW_SEAT, "").unwrap(), "lb");
        members.0.get_mut(&NodeId::new(2)).unwrap().certified = None;
        assert_eq!(granted(&members, 2, "").unwrap(), "lb", "only one certificate has it now");
    }

    #[test]
    fn a_node_gets_no_host_by_which_another_member_is_known() {
        let members = members(&[
            ("one lb kafka-1", "one alias"),
            ("10.0.0.2 lb", "10.0.0.2"),
            ("10.0.0.4 lb", "down"),
            ("pair lb", "down"),
            ("pair 127.0.0.1", "down"),
        ]);
        assert_eq!(
            granted(&members, NEW_SEAT, "six lb 127.0.0.1 kafka-6").unwrap(),
            "kafka-6 lb six 127.0.0.1"
        );
        granted(&members, NEW_SEAT, "10.0.0.4").expect("a second node on the caller's machine");
        granted(&members, 1, "one kafka-1 alias").expect("the hosts of the node that it replaces");
        granted(&members, 4, "pair").expect("the machine of the node that it replaces");
        let refusals = [
            ("six ONE.", "one is the host of node 1"),
            ("kafka-1", "the host of node 1"),
            ("alias", "the host of node 1"),
            ("10.0.0.2", "the host of node 2"),
            ("::ffff:10.0.0.2", "the host of node 2"),
            ("pair", "the host of node 4"),
            ("*.example.org", "not the host of one node"),
            ("0.0.0.0", "not the host of one node"),
            ("skein://shop/node/1", "is neither"),
            ("a\nb", "\"a\\nb\" is neither"),
            ("a b c d e f g h i j k l m n o p q r s t u", "at most 20 hosts"),
        ];
        for (asked, expected) in refusals {
            let refused = granted(&members, NEW_SEAT, asked).unwrap_err();
            assert!(refused.contains(expected), "{refused}");
        }
    }
}
