//! The released form of the `cluster` profile.

pub mod case;
pub(super) mod requests;
