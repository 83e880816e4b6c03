//! The on-disk replication backlog with arbitrary frames: either it is rejected, or a replica receives exactly the
//! bytes that it is missing.

use aidb_engine::base::checksum::crc32;
use aidb_engine::log::test_env::TestEnv;
use aidb_engine::log::{Append, FrameKind, Log, LogOptions};
use aidb_redis::psync::{DiskBacklog, History, ReplicationId, Stream, StreamPosition};
use arbitrary::{Arbitrary, Unstructured};
use std::path::Path;
use std::sync::Arc;

const ID: ReplicationId = ReplicationId([1; 20]);

#[derive(Arbitrary)]
struct StoredBacklog<'a> {
    /// The replication offset of the data.
    offset: u64,
    frames: Vec<StoredFrame<'a>>,
}

#[derive(Arbitrary)]
struct StoredFrame<'a> {
    is_meta: bool,
    payload: &'a [u8],
}

/// Writes the frames in `input` to a log, and resumes a replica from it.
pub fn backlog(input: &[u8]) {
    let Ok(StoredBacklog { offset, frames }) = Unstructured::new(input).arbitrary() else { return };
    // Offsets in the protocol are signed.
    let offset = offset & u64::MAX >> 1;

    let env = TestEnv::in_memory();
    let dir = Path::new("/backlog");
    let options = LogOptions { segment_bytes: 8192, ..LogOptions::default() };
    let (log, _) = Log::open(env.env(), dir, options, &mut |_| Ok(())).expect("a new log");
    for StoredFrame { is_meta, payload } in frames.into_iter().filter(|frame| !frame.payload.is_empty()) {
        let kind = if is_meta { FrameKind::Meta } else { FrameKind::Data };
        let tag = crc32(&[], &[&ID.0]);
        log.append(&Append { kind, count: 0, first_id: Some(0), tag, parts: &[payload] }).expect("memory takes all");
    }
    log.close().expect("memory takes all");
    let stream = Arc::new(Stream::default());
    stream.keep_on_disk(move || DiskBacklog::open(env.env(), dir, 64, LogOptions::default()));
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
