//! Small files that are encrypted by the same keys as the data beside them.

pub mod format;
