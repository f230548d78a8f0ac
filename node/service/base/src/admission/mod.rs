//! Admission control: the node-wide limits that keep one client from using up what others need.

mod deliveries;
mod memory;
mod streams;

pub use self::{
    deliveries::{Charge, Charged, DeliveryBudget, Reservation},
    memory::{Admission, WriteBacklog},
    streams::StreamLimit,
};
