//! Compares spliced Fetch responses with those that `kafka-protocol` encodes whole.

use bytes::{Bytes, BytesMut};

use crate::{
    Header, StrBytes, apis, encode_any_response, encode_fetch_response,
    messages::{
        ApiKey, FetchResponse, TopicName,
        fetch_response::{AbortedTransaction, FetchableTopicResponse, NodeEndpoint, PartitionData},
    },
    records,
    spliced::{Batches, SPLICED_BYTES_MIN, SplicedBuffer},
};

/// Returns a partition with batches of these sizes, and the same batches to splice.
fn partition(sizes: &[usize]) -> (PartitionData, Batches) {
    let (mut whole, mut batches) = (BytesMut::new(), Batches::default());
    for (offset, &size) in (1_u64 << 40..).zip(sizes) {
        let (mut stored, mut ready) = ((0..size).map(|at| at as u8).collect::<Vec<_>>(), BytesMut::new());
        stored[8..12].copy_from_slice(&(size as u32 - 12).to_be_bytes());
        records::write_stored(&mut ready, &stored, offset);
        records::set_leader_epoch(&mut ready, 77);
        whole.extend_from_slice(&ready);
        match offset % 2 {
            0 => batches.push_stored(Bytes::from(stored), offset, 77),
            _ => batches.push(ready.freeze()),
        }
    }
    let mut data = PartitionData::default().with_high_watermark(-1).with_records(Some(whole.freeze()));
    if sizes.len() != 1 {
        data.current_leader.leader_epoch = 5;
        data.aborted_transactions = Some(vec![AbortedTransaction::default(); sizes.len()]);
    }
    (data, batches)
}

#[test]
fn a_spliced_response_has_the_same_bytes_in_every_version_and_copies_only_small_batches() {
    // Lengths and counts lie on both sides of those at which a varint grows.
    let sizes: [&[usize]; 6] = [&[126], &[], &[127], &[16_382], &[16_383], &[2_048, 9_000, 2_047, 70, 5_000]];
    let mut response = FetchResponse::default().with_node_endpoints(vec![NodeEndpoint::default()]);
    let mut batches = Vec::new();
    for count in [6_usize, 0, 127].into_iter().chain([1; 124]) {
        let (partitions, records): (Vec<_>, Vec<_>) = (0..count).map(|at| partition(sizes[at % 6])).unzip();
        let name = TopicName(StrBytes::from_string("t".repeat(count)));
        response
            .responses
            .push(FetchableTopicResponse::default().with_topic(name).with_partitions(partitions));
        batches.extend(records);
    }
    for version in apis::find(ApiKey::Fetch as i16).unwrap().versions.clone() {
        let header = Header { api: ApiKey::Fetch, version, correlation_id: 9, client_id: StrBytes::new() };
        let (mut whole, mut spliced) = (BytesMut::new(), SplicedBuffer::default());
        assert!(encode_fetch_response(&header, response.clone(), Vec::new(), &mut spliced).is_err());
        for (response, batches) in
            [(FetchResponse::default(), Vec::new()), (response.clone(), batches.clone())]
        {
            encode_any_response(&header, response.clone().into(), &mut whole).unwrap();
            encode_fetch_response(&header, response, batches, &mut spliced).unwrap();
        }
        let slices = spliced.io_slices();
        let slices: Vec<&[u8]> = slices.iter().map(|slice| &slice[..]).collect();
        assert!(slices.concat() == whole.to_vec() && spliced.len() == whole.len(), "version {version}");
        for batch in batches.iter().flat_map(|records| records.unpatched()) {
            let is_shared = slices.iter().any(|slice| batch.as_ptr_range().contains(&slice.as_ptr()));
            assert_eq!(is_shared, batch.len() >= SPLICED_BYTES_MIN);
        }
    }
}
