//! Size limits shared by all layers.

/// Maximum user key length in bytes. The index, filter and block formats depend on this limit.
pub const KEY_BYTES_MAX: usize = 64 * 1024 - 1;
/// Maximum value length: 1 GiB, which fits the largest Redis string (512 MB) plus its envelope.
pub const VALUE_BYTES_MAX: usize = 1 << 30;
/// Maximum length of a keyspace name in bytes.
pub const KEYSPACE_NAME_BYTES_MAX: usize = 255;
/// Maximum write batch size: 2 GiB minus room for framing, so that lengths fit in 32 bits.
pub const BATCH_BYTES_MAX: usize = (1 << 31) - 4096;
/// Maximum number of operations in a write batch: 67 million. Even the smallest ones grow tenfold in a memtable.
pub const BATCH_OPERATIONS_MAX: usize = 1 << 26;
