//! The frames, session state, receipts and notices of connections that survive a failover.

use aikv::resume::format::check_resume_formats;

/// Checks that no decoder panics, and that whatever one accepts survives a round trip.
pub fn formats(input: &[u8]) {
    check_resume_formats(input);
}
