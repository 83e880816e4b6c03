//! [`MapMismatch`]: why a typed map cannot be opened as it was declared.

/// How a stored map differs from its declaration; see [`Error::map_mismatch`](crate::Error::map_mismatch).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum MapMismatch {
    /// The map has another version, and no steps lead from it to the declared one.
    Version {
        /// The version of the stored rows. If it is the higher one, a newer release has upgraded the map.
        stored: u32,
        /// The version in the map's definition.
        declared: u32,
    },
    /// The map has another key encoding, codec or value type.
    Types,
    /// The map has an index that is neither declared nor removed.
    Indexes,
    /// The map's rows have moved to another map.
    Moved,
    /// The keyspace has rows, but their version is not recorded.
    UnknownVersion,
    /// Release 0.4.0 was interrupted while it migrated or copied the map, and this call cannot finish that.
    Unfinished,
}
