//! Admission control: the node-wide limits that keep one client from using up what others need.

mod deliveries;
mod disk_watermark;
mod memory;
mod streams;

pub(super) use self::{
    deliveries::Reservation,
    disk_watermark::{DiskFull, DiskWatermark},
};
pub use self::{
    deliveries::{Charge, Charged, DeliveryBudget},
    memory::{Admission, OverBudget, WriteBacklog},
    streams::StreamLimit,
};
