//! Reads and writes the frames of a connection, within the node's memory for large ones.

use std::{io::IoSlice, time::Duration};

use bytes::{Buf as _, Bytes, BytesMut};
use skein_kafka::{
    AnyResponse, Header, Response,
    messages::ApiKey,
    spliced::{Batches, SplicedBuffer},
};
use skein_node_service::Charge;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    sync::{Semaphore, SemaphorePermit},
    time::{self, Instant},
};

use super::{
    closing::Closing,
    memory::{self, AnswerCharge, AnswerMemory, permits},
};
use crate::limits::{PRODUCE_BYTES_MAX, REQUEST_BYTES_MAX};

/// A frame up to this size is not charged to the node, and a connection keeps a buffer of this size.
pub(super) const SMALL_BYTES_MAX: usize = 128 << 10;

/// Kafka's `connections.max.idle.ms`. Clients close a minute earlier.
pub(super) const IDLE_MAX: Duration = Duration::from_mins(10);

/// A client must send each [`SMALL_BYTES_MAX`] of a request in this time, and all with a second more per MiB.
const STALL_MAX: Duration = Duration::from_secs(10);

/// The length of a frame, and the key of its request.
const PREFIX_BYTES: usize = 4 + 2;

/// The minimum buffer capacity for a read.
const READ_BYTES_MIN: usize = 512;

/// The most slices of one write: 2 MiB with Kafka's default batches. TLS looks at them all for each 64 KiB.
const WRITE_SLICES_MAX: usize = 256;

/// A node's memory for large requests, in bytes, and for answers. Records count towards the delivery budget instead.
pub(super) struct FrameMemory {
    requests: Semaphore,
    request_bytes_max: usize,
    pub(super) answers: AnswerMemory,
}

/// A request that is not decoded yet.
pub(super) struct Frame<'a> {
    /// Without the length. At least two.
    pub(super) bytes: Bytes,
    pub(super) memory: Option<SemaphorePermit<'a>>,
}

/// The requests of a connection.
pub(super) struct Reader<'a, R> {
    socket: R,
    buffer: BytesMut,
    memory: &'a FrameMemory,
    /// A frame that was read and put back.
    returned: Option<Frame<'a>>,
}

/// The records of a response.
#[derive(Default)]
pub(super) struct Records {
    /// For each partition of a Fetch. Other responses contain their batches.
    pub(super) batches: Vec<Batches>,
    /// Their charges to the delivery budget, which last until they are written.
    pub(super) charges: Vec<Charge>,
}

/// The responses of a connection.
pub(super) struct Writer<'a, W> {
    socket: W,
    out: SplicedBuffer,
    memory: &'a FrameMemory,
    /// The buffered records' charges to the delivery budget.
    charges: Vec<Charge>,
}

impl FrameMemory {
    pub(super) fn new(budget_bytes: usize) -> Self {
        let answers = AnswerMemory::new(budget_bytes);
        Self { requests: Semaphore::new(budget_bytes), request_bytes_max: budget_bytes, answers }
    }
}

impl Frame<'_> {
    pub(super) fn is(&self, api: ApiKey) -> bool {
        self.bytes.starts_with(&(api as i16).to_be_bytes())
    }
}

impl<'a, R: AsyncRead + Unpin> Reader<'a, R> {
    pub(super) fn new(socket: R, memory: &'a FrameMemory) -> Self {
        Self { socket, buffer: BytesMut::new(), memory, returned: None }
    }

    /// Reads the next frame. Before a login, it must be small.
    pub(super) async fn next(&mut self, is_logged_in: bool) -> Result<Frame<'a>, Closing> {
        if let Some(frame) = self.returned.take() {
            return Ok(frame);
        }
        while self.buffer.len() < PREFIX_BYTES {
            self.buffer.reserve(READ_BYTES_MIN);
            self.read().await?;
        }
        let is_produce = self.buffer[4..PREFIX_BYTES] == (ApiKey::Produce as i16).to_be_bytes();
        let bytes_max = match (is_logged_in, is_produce) {
            (false, _) => SMALL_BYTES_MAX,
            (true, false) => REQUEST_BYTES_MAX,
            (true, true) => PRODUCE_BYTES_MAX,
        };
        let claimed = self.buffer.get_i32();
        let Some(length) = usize::try_from(claimed).ok().filter(|length| (2..=bytes_max).contains(length))
        else {
            let is_client_hello = claimed >> 16 == 0x1603;
            return Err(if is_client_hello { Closing::SpeaksTls } else { Closing::FrameLength(claimed) });
        };
        if length > SMALL_BYTES_MAX {
            return Box::pin(self.read_large(length)).await;
        }
        if self.buffer.len() < length {
            // Producers send several requests at once, which then take one read.
            self.buffer.reserve((8 * length).min(SMALL_BYTES_MAX) - self.buffer.len());
            self.fill(length).await?;
        }
        let bytes = self.buffer.split_to(length).freeze();
        // Parts of other requests may be kept for long, and must not keep the whole buffer.
        Ok(Frame { bytes: if is_produce { bytes } else { Bytes::copy_from_slice(&bytes) }, memory: None })
    }

    /// Makes a frame the next one again.
    pub(super) fn put_back(&mut self, frame: Frame<'a>) {
        self.returned = Some(frame);
    }

    async fn read_large(&mut self, length: usize) -> Result<Frame<'a>, Closing> {
        // A request that is larger than the budget is read alone.
        let charged = permits(length.min(self.memory.request_bytes_max));
        let memory = time::timeout(memory::WAIT_MAX, self.memory.requests.acquire_many(charged)).await;
        let memory = memory.ok().and_then(Result::ok).ok_or(Closing::OverBudget)?;
        self.buffer.reserve(length.saturating_sub(self.buffer.len()));
        let deadline = Instant::now() + STALL_MAX + Duration::from_secs(length as u64 >> 20);
        while self.buffer.len() < length {
            let filling = self.fill(length.min(self.buffer.len() + SMALL_BYTES_MAX));
            time::timeout_at(deadline, filling).await.unwrap_or(Err(Closing::Stalled))?;
        }
        let bytes = self.buffer.split_to(length).freeze();
        self.buffer = BytesMut::from(&self.buffer[..]);
        Ok(Frame { bytes, memory: Some(memory) })
    }

    async fn fill(&mut self, length: usize) -> Result<(), Closing> {
        let filling = async {
            while self.buffer.len() < length {
                self.read().await?;
            }
            Ok(())
        };
        time::timeout(STALL_MAX, filling).await.unwrap_or(Err(Closing::Stalled))
    }

    async fn read(&mut self) -> Result<(), Closing> {
        match self.socket.read_buf(&mut self.buffer).await? {
            0 => Err(Closing::Ended),
            _ => Ok(()),
        }
    }
}

impl<'a, W: AsyncWrite + Unpin> Writer<'a, W> {
    pub(super) fn new(socket: W, memory: &'a FrameMemory) -> Self {
        Self { socket, out: SplicedBuffer::default(), memory, charges: Vec::new() }
    }

    /// Like [`Self::push_charged`], for a response that was too small to be charged while it was built.
    pub(super) async fn push(&mut self, header: &Header, response: AnyResponse) -> Result<(), Closing> {
        let allowance = self.memory.answers.allowance();
        Box::pin(self.push_charged(header, response, Records::default(), allowance.charge(&[]).await?)).await
    }

    /// Buffers a response, and flushes if the buffer is large.
    pub(super) async fn push_charged(
        &mut self,
        header: &Header,
        response: AnyResponse,
        Records { batches, charges }: Records,
        charge: AnswerCharge<'_>,
    ) -> Result<(), Closing> {
        match response {
            AnyResponse::Basic(Response::Fetch(body)) => {
                skein_kafka::encode_fetch_response(header, body, batches, &mut self.out)?;
            }
            other => skein_kafka::encode_any_response(header, other, &mut self.out.buffer)?,
        }
        let is_charged = !charges.is_empty();
        self.charges.extend(charges);
        if self.out.len() <= SMALL_BYTES_MAX {
            return Ok(());
        }
        charge.settle(if is_charged { 0 } else { self.out.len() })?;
        self.flush().await?;
        self.out = SplicedBuffer::default();
        Ok(())
    }

    /// Adds a frame that is encoded already, or a bare message of the first version of SASL.
    pub(super) fn push_raw(&mut self, bytes: &[u8]) {
        self.out.buffer.extend_from_slice(&permits(bytes.len()).to_be_bytes());
        self.out.buffer.extend_from_slice(bytes);
    }

    pub(super) async fn flush(&mut self) -> Result<(), Closing> {
        if self.out.is_empty() {
            return Ok(());
        }
        let mut slices = self.out.io_slices();
        let mut rest = &mut slices[..];
        // A Java consumer reads only while its application polls. If memory is short, the delivery budget evicts it.
        let limit = if self.charges.is_empty() { 6 * STALL_MAX } else { IDLE_MAX };
        while !rest.is_empty() {
            let written = match rest.len().min(WRITE_SLICES_MAX) {
                1 => time::timeout(limit, self.socket.write(&rest[0])).await,
                count => time::timeout(limit, self.socket.write_vectored(&rest[..count])).await,
            };
            match written.map_err(|_| Closing::Stalled)?? {
                0 => return Err(Closing::Ended),
                bytes => IoSlice::advance_slices(&mut rest, bytes),
            }
        }
        time::timeout(limit, self.socket.flush()).await.map_err(|_| Closing::Stalled)??;
        self.out.clear();
        self.charges.clear();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use skein_kafka::{
        StrBytes,
        messages::{
            FetchResponse,
            fetch_response::{FetchableTopicResponse, PartitionData},
        },
    };
    use tokio::io;

    use super::*;

    const NODE_BYTES_MAX: usize = 32 << 20;

    fn framed(api: ApiKey, length: usize) -> Vec<u8> {
        let mut frame = [&permits(length).to_be_bytes()[..], &(api as i16).to_be_bytes()].concat();
        frame.resize(4 + length, 7);
        frame
    }

    #[tokio::test]
    async fn frames_of_any_size_come_whole_and_large_ones_hold_memory() {
        let (memory, lengths) =
            (FrameMemory::new(NODE_BYTES_MAX), [2, 600, SMALL_BYTES_MAX, 3 * SMALL_BYTES_MAX + 1, 9]);
        let (mut client, socket) = io::duplex(1_000);
        let sent = lengths.map(|length| framed(ApiKey::Produce, length));
        let reading = async {
            let mut reader = Reader::new(socket, &memory);
            for sent in &sent {
                let frame = reader.next(true).await.unwrap();
                assert_eq!(frame.bytes, sent[4..]);
                let reserved = if frame.bytes.len() > SMALL_BYTES_MAX { frame.bytes.len() } else { 0 };
                assert_eq!(memory.requests.available_permits(), NODE_BYTES_MAX - reserved);
            }
        };
        let all = sent.concat();
        tokio::join!(reading, client.write_all(&all)).1.unwrap();
    }

    #[tokio::test]
    async fn a_spliced_response_survives_partial_writes_and_then_releases_its_batches() {
        let memory = FrameMemory::new(NODE_BYTES_MAX);
        let header =
            Header { api: ApiKey::Fetch, version: 12, correlation_id: 1, client_id: StrBytes::new() };
        let batch: Bytes = (0..3_000_u32).map(|at| (at % 251) as u8).collect();
        for (count, window_bytes) in [(2, 1), (3, 4_001), (WRITE_SLICES_MAX + 9, 1 << 20)] {
            let partition = PartitionData::default().with_records(Some(batch.repeat(count).into()));
            let topic = FetchableTopicResponse::default().with_partitions(vec![partition]);
            let response = AnyResponse::from(FetchResponse::default().with_responses(vec![topic]));
            let (mut expected, mut batches) = (BytesMut::new(), Batches::default());
            skein_kafka::encode_any_response(&header, response.clone(), &mut expected).unwrap();
            (0..count).for_each(|_| batches.push(batch.clone()));
            let ((mut client, socket), mut received) = (io::duplex(window_bytes), Vec::new());
            let writing = async {
                let (mut writer, allowance) = (Writer::new(socket, &memory), memory.answers.allowance());
                let records = Records { batches: vec![batches], charges: vec![Charge::default()] };
                let charge = allowance.charge(&[]).await.unwrap();
                writer.push_charged(&header, response, records, charge).await.unwrap();
                writer.flush().await.unwrap();
                assert!(batch.is_unique());
            };
            tokio::join!(writing, client.read_to_end(&mut received)).1.unwrap();
            assert!(received == expected.to_vec(), "{window_bytes} bytes at a time");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn false_lengths_and_stalled_requests_end_the_connection() {
        let memory = FrameMemory::new(NODE_BYTES_MAX);
        let refusal = async |bytes: &[u8], is_logged_in| {
            let (mut client, socket) = io::duplex(100);
            client.write_all(&bytes[..PREFIX_BYTES]).await.unwrap();
            Reader::new(socket, &memory).next(is_logged_in).await.err().unwrap()
        };
        assert!(matches!(refusal(b"\xff\xff\xff\xff\0\0", true).await, Closing::FrameLength(-1)));
        assert!(matches!(refusal(b"\x16\x03\x01\x02\0\x01", false).await, Closing::SpeaksTls));
        let (produce, other) = (framed(ApiKey::Produce, 5 << 20), framed(ApiKey::Metadata, 5 << 20));
        assert!(matches!(refusal(&produce, false).await, Closing::FrameLength(_)));
        assert!(matches!(refusal(&other, true).await, Closing::FrameLength(_)));
        assert!(matches!(refusal(&produce, true).await, Closing::Stalled));
        let _all = memory
            .requests
            .try_acquire_many(permits(NODE_BYTES_MAX))
            .expect("the stalled request has let go");
        assert!(matches!(refusal(&produce, true).await, Closing::OverBudget));
    }
}
