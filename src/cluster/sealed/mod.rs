//! Small files of a node that are encrypted by the same keys as its data.

pub mod format;
