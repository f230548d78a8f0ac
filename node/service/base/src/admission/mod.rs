//! Admission control: the node-wide limits that keep one client from using up what others need.

mod deliveries;
mod disk_watermark;
mod memory;
mod streams;

pub(crate) use self::disk_watermark::DiskFull;
pub use self::{
    deliveries::{Charge, Charged, DeliveryBudget, Reservation},
    disk_watermark::DiskWatermark,
    memory::{Admission, OverBudget, WriteBacklog},
    streams::StreamLimit,
};
