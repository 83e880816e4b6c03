//! Delivers applied writes to watches and caches.

pub(super) mod cache;
pub(super) mod dispatch;
pub(super) mod feed;
pub(super) mod follower;
mod persistent_map;
pub(super) mod stream;
