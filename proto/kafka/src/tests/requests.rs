//! The shape check agrees with `kafka-protocol` on every request, and refuses false counts before that sees them.

use bytes::{BufMut as _, Bytes, BytesMut};
use kafka_protocol::protocol::Encodable as _;
use proptest::prelude::*;

use super::{allocations, seeded};
use crate::{
    AnyRequest, DecodeError, ELEMENTS_MAX, Header, Malformed, Request, StrBytes, all_api_versions,
    api_versions,
    apis::{APIS, Api},
    decode_any_request, decode_request,
    messages::{self, ApiKey, RequestHeader},
    shape::{Field, Kind},
};

/// Every byte of every number. Mistaken for a length, it shifts all that follows.
const FILL: u8 = 7;

/// A frame in which every field has a value, and every array two elements.
struct Populated {
    bytes: Vec<u8>,
    version: i16,
    is_flexible: bool,
    /// A tag that each structure gets, unless its table has it.
    stray_tag: u8,
    body_at: usize,
    /// Where the counts of arrays are.
    counts_at: Vec<usize>,
}

impl Populated {
    fn of(api: &Api, version: i16, stray_tag: u8) -> Self {
        let bytes = header(api.key, version);
        let (is_flexible, body_at) = (api.key.request_header_version(version) == 2, bytes.len());
        let mut frame = Self { bytes, version, is_flexible, stray_tag, body_at, counts_at: Vec::new() };
        frame.structure(api.shape);
        frame
    }

    fn structure(&mut self, fields: &[Field]) {
        let present: Vec<_> = fields.iter().filter(|field| field.is_in(self.version)).collect();
        for field in present.iter().filter(|field| field.tag.is_none()) {
            self.value(field.kind);
        }
        if !self.is_flexible {
            return;
        }
        let mut tagged: Vec<_> =
            present.iter().filter_map(|field| Some((field.tag? as u8, field.kind))).collect();
        if tagged.iter().all(|(tag, _)| *tag != self.stray_tag) {
            tagged.push((self.stray_tag, Kind::Fixed(3)));
        }
        self.bytes.push(tagged.len() as u8);
        for (tag, kind) in tagged {
            self.bytes.extend([tag, 0]);
            let start = self.bytes.len();
            self.value(kind);
            self.bytes[start - 1] = (self.bytes.len() - start) as u8;
        }
    }

    fn value(&mut self, kind: Kind) {
        if matches!(kind, Kind::Values(_) | Kind::Structures(_)) {
            self.counts_at.push(self.bytes.len());
        }
        match kind {
            Kind::Fixed(_) | Kind::Structure(_) => {}
            _ if self.is_flexible => self.bytes.push(3),
            Kind::String => self.bytes.put_i16(2),
            _ => self.bytes.put_i32(2),
        }
        match kind {
            Kind::Fixed(bytes) => self.bytes.put_bytes(FILL, bytes),
            Kind::String | Kind::Bytes => self.bytes.extend(b"ab"),
            Kind::Values(element) => (0..2).for_each(|_| self.value(element.kind)),
            Kind::Structure(fields) => self.structure(fields),
            Kind::Structures(fields) => (0..2).for_each(|_| self.structure(fields)),
        }
    }
}

fn header(api: ApiKey, version: i16) -> Vec<u8> {
    let header = RequestHeader::default()
        .with_request_api_key(api as i16)
        .with_request_api_version(version)
        .with_correlation_id(42)
        .with_client_id(Some("client".into()))
        .with_unknown_tagged_field(5, "later".into());
    let mut bytes = BytesMut::new();
    header.encode(&mut bytes, api.request_header_version(version)).unwrap();
    bytes.into()
}

fn served() -> impl Iterator<Item = (&'static Api, i16)> {
    APIS.iter().flat_map(|api| api.versions.clone().map(move |version| (api, version)))
}

fn encode(request: &AnyRequest, version: i16) -> BytesMut {
    let mut bytes = BytesMut::new();
    macro_rules! encode {
        ($($key:ident)*; $($added:ident)*) => {
            match request {
                $(AnyRequest::Basic(Request::$key(body)) => body.encode(&mut bytes, version).unwrap(),)*
                $(AnyRequest::$added(body) => body.encode(&mut bytes, version).unwrap(),)*
            }
        };
    }
    encode!(
        Produce Fetch ListOffsets Metadata OffsetCommit OffsetFetch FindCoordinator JoinGroup Heartbeat LeaveGroup
        SyncGroup DescribeGroups ListGroups SaslHandshake ApiVersions CreateTopics DeleteTopics DeleteRecords
        InitProducerId OffsetForLeaderEpoch DescribeConfigs AlterConfigs SaslAuthenticate CreatePartitions
        DeleteGroups IncrementalAlterConfigs OffsetDelete DescribeCluster ConsumerGroupHeartbeat
        ConsumerGroupDescribe;
        DescribeAcls CreateAcls DeleteAcls DescribeClientQuotas AlterClientQuotas DescribeUserScramCredentials
        AlterUserScramCredentials DescribeLogDirs AlterReplicaLogDirs ElectLeaders AlterPartitionReassignments
        ListPartitionReassignments DescribeQuorum UpdateFeatures ListConfigResources
        ShareGroupHeartbeat ShareGroupDescribe ShareFetch ShareAcknowledge DescribeShareGroupOffsets
        AlterShareGroupOffsets DeleteShareGroupOffsets
        AddPartitionsToTxn AddOffsetsToTxn EndTxn WriteTxnMarkers TxnOffsetCommit DescribeProducers
        DescribeTransactions ListTransactions
    );
    bytes
}

fn decode(frame: &[u8]) -> Result<AnyRequest, DecodeError> {
    decode_any_request(Bytes::copy_from_slice(frame)).map(|(_, request)| request)
}

#[test]
fn every_table_describes_what_the_encoder_writes() {
    for (api, version) in served() {
        for stray_tag in [0, 1, 2, 3, 100] {
            let frame = Populated::of(api, version, stray_tag);
            let (header, request) = match decode_any_request(frame.bytes.clone().into()) {
                // Later versions of Fetch define these two tags.
                Err(DecodeError::Malformed(Malformed::Field(reason)))
                    if api.key == ApiKey::Fetch
                        && stray_tag < 2
                        && reason.contains("not valid for version") =>
                {
                    continue;
                }
                decoded => decoded.unwrap_or_else(|error| panic!("{:?} {version}: {error}", api.key)),
            };
            assert_eq!(
                header,
                Header { api: api.key, version, correlation_id: 42, client_id: "client".into() }
            );
            let version = crate::newer::known_version(api.key, version);
            let frame = Populated::of(api, version, stray_tag);
            let (sent, encoded) = (&frame.bytes[frame.body_at..], encode(&request, version));
            // A flag comes back as 1.
            let is_same = sent.len() == encoded.len()
                && sent.iter().zip(&encoded).all(|(&sent, &back)| sent == back || (sent, back) == (FILL, 1));
            assert!(is_same, "{:?} {version}: {sent:?} became {:?}", api.key, &encoded[..]);
            assert_eq!(decode(&[&frame.bytes[..frame.body_at], &encoded].concat()), Ok(request));
        }
    }
}

#[test]
fn false_counts_and_cut_frames_are_refused_before_any_allocation() {
    let mut false_count_cases = 0;
    for (api, version) in served() {
        let frame = Populated::of(api, version, 100);
        let mut bad: Vec<_> = (0..frame.bytes.len()).map(|cut| frame.bytes[..cut].to_vec()).collect();
        for &at in &frame.counts_at {
            let (width, counts): (usize, [&[u8]; 3]) = if frame.is_flexible {
                (1, [&[0xff, 0xff, 0xff, 0xff, 0x0f], &[0xff; 5], &[0xff, 0x7f]])
            } else {
                (4, [&[0x7f, 0xff, 0xff, 0xff], &[0x80, 0, 0, 0], &[0, 0, 0x40, 0]])
            };
            bad.extend(counts.map(|count| [&frame.bytes[..at], count, &frame.bytes[at + width..]].concat()));
            false_count_cases += counts.len();
        }
        for bytes in bad.into_iter().map(Bytes::from) {
            let (decoded, allocated) = allocations::largest(|| decode_any_request(bytes));
            assert!(
                matches!(decoded, Err(DecodeError::Malformed(_))),
                "{:?} {version}: {decoded:?}",
                api.key
            );
            assert_eq!(allocated, 0, "{:?} {version}", api.key);
        }
    }
    assert!(false_count_cases > 500);
}

#[test]
fn true_counts_have_a_budget() {
    let metadata = |count: usize| {
        let mut frame = header(ApiKey::Metadata, 1);
        frame.put_u32(count as u32);
        frame.put_bytes(0, 2 * count);
        let frame = Bytes::from(frame);
        allocations::largest(|| decode_any_request(frame).map(drop))
    };
    assert!(matches!(metadata(ELEMENTS_MAX), (Ok(()), 1..=0x80_0000)));
    assert_eq!(metadata(ELEMENTS_MAX + 1), (Err(Malformed::TooManyElements.into()), 0));

    let mut tags = header(ApiKey::ApiVersions, 3);
    tags.extend([1, 1, 0xff, 0xff, 0x03]);
    tags.put_bytes(0, 2 * 0xffff);
    assert_eq!(decode(&tags), Err(Malformed::TooManyElements.into()));

    let mut name = header(ApiKey::ApiVersions, 3);
    name.extend([0x81, 0x80, 0x02]);
    name.put_bytes(b'a', 1 << 15);
    name.extend([1, 0]);
    assert_eq!(decode(&name), Err(Malformed::StringTooLong.into()));
}

#[test]
fn a_known_tagged_field_has_exactly_its_stated_size() {
    let request = messages::FetchRequest::default().with_cluster_id(Some("abc".into()));
    let mut frame =
        [&header(ApiKey::Fetch, 12), &encode(&AnyRequest::Basic(Request::Fetch(request)), 12)[..]].concat();
    let size_at = frame.len() - 5;
    frame.push(0);
    for (size, error) in [(3, Some(Malformed::Truncated)), (4, None), (5, Some(Malformed::Length))] {
        frame[size_at] = size;
        assert_eq!(decode(&frame).err(), error.map(Into::into));
    }
}

#[test]
fn odd_client_ids_and_trailing_bytes_are_accepted() {
    for (client_id, expected) in [(&[0xff, 0xff][..], ""), (&[0, 2, b'a', 0xfe], "a\\xfe")] {
        let frame = [&[0, 3, 0, 12, 0, 0, 0, 1], client_id, &[0; 8]].concat();
        let (header, request) = decode_request(frame.into()).unwrap();
        assert_eq!(header.client_id, StrBytes::from_static_str(expected));
        assert!(matches!(request, Request::Metadata(body) if body.topics.is_none()));
    }
}

#[test]
fn what_is_not_served_is_not_advertised_and_is_explained() {
    let refusal = |key: i16, version: i16| {
        decode(&[&key.to_be_bytes()[..], &version.to_be_bytes(), &[0, 0, 0, 9]].concat()).unwrap_err()
    };
    assert_eq!(refusal(18, 5), DecodeError::ApiVersionsTooNew { correlation_id: 9 });
    assert!(refusal(0, 2).to_string().contains("only 3 to 12"));
    assert!(refusal(ApiKey::ReadShareGroupState as i16, 0).to_string().contains("not supported"));
    assert!(refusal(0x4745, 0x5420).to_string().contains("not known"));

    let basic = api_versions(None).api_keys;
    for (api, version) in served() {
        let is_decoded = decode_request(Populated::of(api, version, 100).bytes.into()).is_ok();
        assert_eq!(is_decoded, basic.iter().any(|listed| listed.api_key == api.key as i16));
    }
    let advertised = all_api_versions(None).api_keys;
    for key in ApiKey::iter().map(|key| key as i16) {
        let listed = advertised.iter().find(|api| api.api_key == key);
        for version in -1..20 {
            let is_listed = listed.is_some_and(|api| (api.min_version..=api.max_version).contains(&version));
            let is_served = matches!(refusal(key, version), DecodeError::Malformed(_));
            let frame = [&key.to_be_bytes()[..], &version.to_be_bytes(), &[0; 16]].concat();
            assert!(!is_served || crate::refusal(&frame).is_none(), "{key} {version}");
            assert_eq!(is_listed, is_served || (key == 0 && (0..3).contains(&version)), "{key} {version}");
        }
    }
}

proptest! {
    #![proptest_config(seeded(3_000))]

    #[test]
    fn damaged_frames_neither_panic_nor_allocate_much(
        which in any::<prop::sample::Index>(),
        changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..6),
    ) {
        let (api, version) = served().nth(which.index(served().count())).unwrap();
        let mut frame = Populated::of(api, version, 100).bytes;
        for (at, byte) in changes {
            *at.get_mut(&mut frame) = byte;
        }
        // The bound leaves room for the backtrace that an error of `kafka-protocol` may capture.
        prop_assert!(allocations::largest(|| decode(&frame)).1 < 1 << 16);
    }
}
