//! The released form of the `cluster` profile.

pub mod case;
pub(crate) mod replicated;
pub(super) mod requests;
