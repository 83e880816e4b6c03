//! Key records, store keys, counters, layouts, replication records and repair journals: each encodes to the same bytes.

use aidb_engine::base::hash::hash64;
use aidb_redis::command::db::format::{Layout, decode_counts, encode_counts};
use aidb_redis::command::format::{Header, parse_expiry_key, parse_record_key, put_expiry_key, put_record_key};
use aidb_redis::command::repair::format as repair_format;
use aidb_redis::psync::{History, StreamPosition};
use aidb_redis::repository::saved_history::format as saved_history_format;

/// Decodes `input` as each kind of record.
pub fn record(input: &[u8]) {
    let mut again = Vec::new();
    if let Some(header) = Header::decode(input) {
        header.encode(&mut again);
        assert_eq!(again, input[..header.payload_at]);
        assert_eq!(header.expired(0), header.expiry == Some(0));
    }
    if let Some(layout) = Layout::decode(input) {
        assert_eq!(Layout::decode(&layout.encode()), Some(layout));
    }
    if let Some(counts) = decode_counts(input) {
        assert_eq!(encode_counts(counts), input);
    }
    if let Some(position) = StreamPosition::decode(input) {
        assert_eq!(position.encode(), input);
    }
    if let Some(history) = History::decode(input) {
        assert_eq!(history.encode(), input);
    }
    for journal in [input, &[input, &hash64(input, 0).to_le_bytes()].concat()] {
        if let Some(losses) = repair_format::decode(journal) {
            assert_eq!(repair_format::encode(&losses), journal);
        }
    }
    if let Some(record) = saved_history_format::PasswordRecord::decode(input) {
        assert!(saved_history_format::PasswordRecord::decode(&record.encode()) == Some(record));
    }
    let epoch = |bytes: &[u8]| bytes[1..5].iter().fold(0u32, |epoch, byte| epoch << 8 | u32::from(*byte));
    if let Some((position, key)) = parse_record_key(input) {
        again.clear();
        put_record_key(&mut again, epoch(input), position, key);
        assert_eq!(again, input);
    }
    if let Some((expiry, position, key)) = parse_expiry_key(input) {
        again.clear();
        put_expiry_key(&mut again, epoch(input), expiry, position, key);
        assert_eq!(again, input);
    }
}
