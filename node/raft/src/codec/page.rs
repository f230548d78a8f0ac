//! Encodes and decodes a list of blocks whose offsets rise.

use skein_node_core::broker::{Block, BlockSpan, PageRecord};
use skein_proto::{ids::Offset, schema::storage as wire};

use super::{
    DecodeError,
    settings::{properties_from_wire, properties_to_wire},
};

pub(super) fn page_to_wire(record: &PageRecord) -> wire::PageRecord {
    let first_offset = record.blocks.first().map_or(0, |block| block.first.get());
    let mut next = first_offset;
    let blocks = record.blocks.iter().map(|block| {
        let offsets_skipped = block.first.get().saturating_sub(next);
        next = block.end().get();
        wire::Block {
            index: block.index,
            position: block.span.position,
            length: block.span.length,
            count: block.count,
            published_at_ms: block.published_at_ms,
            offsets_skipped,
            properties: properties_to_wire(block.properties),
        }
    });
    wire::PageRecord { first_offset, blocks: blocks.collect() }
}

pub(super) fn page_from_wire(record: wire::PageRecord) -> Result<PageRecord, DecodeError> {
    let mut next = record.first_offset;
    let blocks = record.blocks.into_iter().map(|block| {
        let first = next.checked_add(block.offsets_skipped).ok_or(DecodeError::OffsetOverflow)?;
        next = first.checked_add(block.count.into()).ok_or(DecodeError::OffsetOverflow)?;
        Ok(Block {
            index: block.index,
            first: Offset::new(first),
            published_at_ms: block.published_at_ms,
            span: BlockSpan { position: block.position, length: block.length },
            count: block.count,
            properties: properties_from_wire(block.properties)?,
        })
    });
    Ok(PageRecord { blocks: blocks.collect::<Result<_, DecodeError>>()? })
}
