//! Aliases for compatibility with the first release, in which the log was part of this module.
#![allow(missing_docs, reason = "documented under the current names")]

pub use super::cursor::From;
#[doc(hidden)]
pub use crate::log::{
    LogError as AofError, crypt, handle as log, index, metrics, names, read, salvage, tail, types, verify,
};

#[doc(hidden)]
pub mod chain {
    pub use crate::log::chain::{
        LocalChain as LogChain, LogStart as First, SegmentChain as Chain, SegmentMeta as Span, SegmentQuery as At,
        WaitOutcome as Waited, *,
    };
}

#[doc(hidden)]
pub mod error {
    pub use crate::log::error::{LogError as AofError, *};
}

#[doc(hidden)]
pub mod format {
    pub use crate::log::format::{FrameLocation as Place, *};
}

#[doc(hidden)]
pub mod joined {
    pub use crate::aof::tiered::{ArchivedSegments as Archived, TieredChain as JoinedChain, *};
}

#[doc(hidden)]
pub mod readers {
    pub use crate::aof::reader_pool::{ReaderPool as Readers, *};
}

#[doc(hidden)]
pub mod view {
    pub use crate::log::view::{ReadOnlyChain as ViewChain, *};
}

#[doc(hidden)]
pub mod watch {
    pub use crate::log::notifier::{Notifier as Watch, *};
}
