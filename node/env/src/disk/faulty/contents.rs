//! A file's contents, and the part of them that survives a loss of power.

use std::collections::BTreeSet;

/// The size that a disk writes as a whole or not at all, in bytes.
pub(super) const SECTOR_BYTES: usize = 512;

#[derive(Default)]
pub(super) struct Contents {
    pub(super) bytes: Vec<u8>,
    pub(super) durable: Vec<u8>,
    /// Sectors that differ from the durable contents.
    pub(super) dirty: BTreeSet<usize>,
    /// Sectors that cannot be read until they are written again.
    pub(super) unreadable: BTreeSet<usize>,
}

impl Contents {
    pub(super) fn keep(&mut self, sector: usize) {
        let range = sector * SECTOR_BYTES..((sector + 1) * SECTOR_BYTES).min(self.bytes.len());
        self.durable[range.clone()].copy_from_slice(&self.bytes[range]);
    }

    pub(super) fn write(&mut self, bytes: &[u8], offset: usize) {
        assert!(offset + bytes.len() <= self.bytes.len(), "segments never grow");
        self.bytes[offset..offset + bytes.len()].copy_from_slice(bytes);
        let sectors = offset / SECTOR_BYTES..(offset + bytes.len()).div_ceil(SECTOR_BYTES);
        self.unreadable.retain(|sector| !sectors.contains(sector));
        self.dirty.extend(sectors);
    }

    pub(super) fn shorten(&mut self, len: usize) {
        self.bytes.truncate(len);
        self.durable.truncate(len);
        self.dirty.retain(|sector| sector * SECTOR_BYTES < len);
        self.unreadable.retain(|sector| sector * SECTOR_BYTES < len);
    }

    pub(super) fn sync(&mut self) {
        for sector in std::mem::take(&mut self.dirty) {
            self.keep(sector);
        }
    }
}
