//! Support for tests and fuzz targets. No ordinary build has any of it.

#[cfg(test)]
mod alone;
#[cfg(test)]
pub(super) mod damaged;
pub(crate) mod fuzz;
#[cfg(test)]
pub(super) mod peers;
#[cfg(test)]
mod storage_suite;

#[cfg(test)]
pub(crate) use alone::*;
