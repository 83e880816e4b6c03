//! Tests that appends share writes and syncs.

use super::*;

#[test]
fn group_commit_keeps_every_acknowledged_record() {
    const THREADS: u64 = 8;
    const RECORDS: u64 = 60;
    let dir = tempfile::tempdir().unwrap();
    let options = LogOptions { segment_bytes: 16384, buffer_bytes: 1000, ..LogOptions::default() };
    let (log, _) = Log::open(Env::current(), dir.path(), options.clone(), &mut |_| Ok(())).unwrap();
    std::thread::scope(|scope| {
        for thread in 0..THREADS {
            let log = log.clone();
            scope.spawn(move || {
                for number in 0..RECORDS {
                    let payload = [thread as u8; 50];
                    let append = Append {
                        kind: FrameKind::Data,
                        count: 1,
                        first_id: Some(number),
                        tag: thread as u32,
                        parts: &[&payload, &[number as u8]],
                    };
                    let end = log.append(&append).unwrap().end;
                    if number % 3 != 0 {
                        log.sync_to(end).unwrap();
                        assert!(log.durable() >= end);
                    }
                }
            });
        }
    });

    assert!(log.stats().syncs - log.stats().rolls <= THREADS * RECORDS);
    log.sync_to(log.end()).unwrap();
    drop(log);
    let mut next = [0; THREADS as usize];
    Log::open(Env::current(), dir.path(), options, &mut |frame| {
        assert_eq!(frame.first_id, next[frame.tag as usize]);
        assert_eq!(frame.payload[50], frame.first_id as u8);
        next[frame.tag as usize] += 1;
        Ok(())
    })
    .unwrap();
    assert_eq!(next, [RECORDS; THREADS as usize]);
}

#[test]
fn small_appends_and_payload_parts_are_coalesced() {
    let dir = tempfile::tempdir().unwrap();
    let options = LogOptions { ids_contiguous: true, ..LogOptions::default() };
    let (log, _) = Log::open(Env::current(), dir.path(), options, &mut |_| Ok(())).unwrap();
    let append = |parts: &[&[u8]]| {
        let append = Append { kind: FrameKind::Data, count: 1, first_id: None, tag: 0, parts };
        log.append(&append).unwrap().end
    };
    let mut end = Lsn(0);
    for _ in 0..10_000 {
        end = append(&[&[7; 60]]);
    }

    log.sync_to(end).unwrap();
    // A 60-byte payload makes a 104-byte frame, and frames are written 128 KiB at a time.
    let staged = log.stats();
    assert_eq!((staged.appends, staged.writes, staged.syncs), (10_000, 8, 1));

    // A 512 KiB payload bypasses the buffer. It takes one write for the header, eight for full chunks and one for the
    // remainder.
    let parts = vec![&[7; 1_000][..]; 524];
    log.sync_to(append(&parts)).unwrap();
    let direct = log.stats();
    assert_eq!((direct.writes - staged.writes, direct.syncs - staged.syncs), (10, 1));
}
