//! The on-disk replication backlog with arbitrary frames: either it is rejected, or a replica receives exactly the
//! bytes that it is missing.

use aidb::base::checksum::crc32;
use aidb::base::coding::Decoder;
use aidb::log::test_env::TestEnv;
use aidb::log::{Append, FrameKind, Log, LogOptions};
use aidb::replication::{DiskBacklog, History, ReplicationId, Stream, StreamPosition};
use std::path::Path;
use std::sync::Arc;

const ID: ReplicationId = ReplicationId([1; 20]);

/// Reads `input` as the offset of the data, u64, and then as frames: a byte that is 0 for a `Meta` frame, and a slice
/// with the payload.
pub fn backlog(input: &[u8]) {
    let env = TestEnv::in_memory();
    let dir = Path::new("/backlog");
    let mut decoder = Decoder::new(input);
    // Offsets in the protocol are signed.
    let Some(offset) = decoder.u64().map(|offset| offset & u64::MAX >> 1) else { return };
    let options = LogOptions { segment_bytes: 8192, ..LogOptions::default() };
    let (log, _) = Log::open(env.clone(), dir, options, &mut |_| Ok(())).expect("a new log");
    while let Some((kind, payload)) = decoder.u8().zip(decoder.slice()).filter(|(_, payload)| !payload.is_empty()) {
        let kind = if kind == 0 { FrameKind::Meta } else { FrameKind::Data };
        let tag = crc32(&[], &[&ID.0]);
        log.append(&Append { kind, count: 0, first_id: Some(0), tag, parts: &[payload] }).expect("memory takes all");
    }
    log.close().expect("memory takes all");
    let stream = Arc::new(Stream::new(|_| false));
    stream.keep_on_disk(move || DiskBacklog::open(env.clone(), dir, 64, LogOptions::default()));
    stream.prepare(offset, Some(&History::new(ID)));
    stream.begin(History::new(ID), StreamPosition { offset, database: 0 });
    for _ in 0..2 {
        let start = stream.report().backlog_start;
        let mut bytes = Vec::new();
        let (_, mut reader) = stream.resume(ID, start).expect("the backlog begins there");
        while reader.read(&mut bytes, usize::MAX).expect("the backlog has no gap") {}
        assert_eq!(bytes.len() as u64, offset - start);
        drop(reader);
        stream.trim_disk();
    }
}
