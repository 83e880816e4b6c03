//! RDB files: any input is parsed or rejected, and parsed values round-trip.

use aidb_redis::persistence::rdb::format::MAGIC;
use aidb_redis::persistence::rdb::{Body, Input, end_payload, is_whole, payload_kind, read_front, read_payload};
use aidb_redis::persistence::value::{Content, Head, Kind, Piece, PieceResult, Shape};
use std::path::Path;

/// Ignores the content of a file.
struct Nothing;

impl Content for Nothing {
    fn library(&mut self, _: &[u8]) -> PieceResult {
        Ok(())
    }

    fn database(&mut self, _: u64) -> PieceResult {
        Ok(())
    }

    fn key(&mut self, _: Head<'_>) -> PieceResult {
        Ok(())
    }

    fn piece(&mut self, _: Piece<'_>) -> PieceResult {
        Ok(())
    }

    fn end_key(&mut self) -> PieceResult {
        Ok(())
    }
}

/// Reads `input` as the sections of a file, and as a value.
pub fn rdb(input: &[u8]) {
    sections(input);
    if input.len() < 4096 {
        value(input);
    }
}

fn sections(input: &[u8]) {
    let file = [MAGIC, b"0010", input, b"\xff\0\0\0\0\0\0\0\0"].concat();
    let read_at = |bytes: &mut [u8], at: u64| {
        let rest = &file[at as usize..];
        let count = rest.len().min(bytes.len());
        bytes[..count].copy_from_slice(&rest[..count]);
        Ok(count)
    };
    let mut file = Input::new(Path::new("input"), 0, file.len() as u64, &read_at);
    let _ = read_front(&mut file, &mut Nothing);
}

/// Returns a payload's items as text along with a re-encoded payload, or `None` if it is malformed.
fn through(payload: &[u8], kind: Kind) -> Option<(Vec<String>, Vec<u8>)> {
    let mut len = 0;
    let mut first_expiry = None;
    let mut decoded = Vec::new();
    let mut has_nameless = false;
    let mut has_it_twice = false;
    read_payload(payload, &mut |piece| {
        match piece {
            Piece::Group { .. } => has_nameless = false,
            Piece::Consumer { name: [], .. } => has_it_twice |= std::mem::replace(&mut has_nameless, true),
            Piece::Text(text) => len += text.len() as u64,
            Piece::Field { expiry, .. } => {
                first_expiry = first_expiry.into_iter().chain(expiry).min();
                len += 1;
            }
            Piece::Item(_) | Piece::Scored(..) | Piece::Entry(..) => len += 1,
            _ => {}
        }
        decoded.push(match piece {
            // Only newer servers store the last activity of a consumer.
            Piece::Consumer { name, seen_ms, .. } => format!("{name:?} {seen_ms}"),
            piece => format!("{piece:?}"),
        });
        Ok(())
    })
    .ok()
    // The writer would merge two unnamed consumers, but never sees them because the database rejects the second.
    .filter(|_| !has_it_twice)?;
    let mut again = Vec::new();
    let mut body = Body::of_payload(&mut again, Shape { kind, len, first_expiry }, true);
    let read = read_payload(payload, &mut |piece| {
        body.piece(&mut again, piece);
        Ok(())
    });
    assert!(read.is_ok() && body.end(&mut again));
    end_payload(&mut again);
    assert!(is_whole(&again));
    Some((decoded, again))
}

fn value(input: &[u8]) {
    let payload = [input, &[0; 10]].concat();
    let Some(kind) = payload_kind(input) else { return };
    if let Some((decoded, again)) = through(&payload, kind) {
        let (decoded_again, _) = through(&again, kind).expect("the re-encoded payload should parse");
        assert_eq!(decoded_again, decoded);
    }
}
