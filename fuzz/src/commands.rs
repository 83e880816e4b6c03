//! Append-only files and their manifests: any input is parsed or rejected, and parsed content round-trips.

use aidb_redis::persistence::append_only::format::{Found, parse, put_command};
use aidb_redis::persistence::append_only::manifest::Manifest;
use std::path::Path;

/// The maximum length of a manifest line.
const LINE_BYTES_MAX: usize = 1024;

/// Reads `input` as a log, and as a manifest.
pub fn log(input: &[u8]) {
    let mut rest = input;
    let mut args = Vec::new();
    while !rest.is_empty() {
        match parse(rest, &mut args) {
            Ok(Found::Command(bytes)) => {
                let words: Vec<&[u8]> = args.iter().map(|arg| &rest[arg.clone()]).collect();
                let mut written = Vec::new();
                let mut again = Vec::new();
                put_command(&mut written, &words);
                assert_eq!(parse(&written, &mut again), Ok(Found::Command(written.len())));
                assert!(words.iter().copied().eq(again.into_iter().map(|arg| &written[arg])));
                rest = &rest[bytes..];
            }
            Ok(Found::Remark(bytes)) => rest = &rest[bytes..],
            Ok(Found::Part(needs)) => {
                assert!(needs > rest.len() as u64, "the parser asked for bytes that it already has");
                break;
            }
            Err(wrong) => {
                assert!(wrong.at < rest.len(), "the error offset is past the end of the input");
                break;
            }
        }
    }
    let name = Path::new("manifest");
    if let Ok(manifest) = Manifest::decode(name, input) {
        let written = manifest.encode();
        if written.split(|&byte| byte == b'\n').all(|line| line.len() < LINE_BYTES_MAX) {
            assert_eq!(Manifest::decode(name, &written).expect("what was written"), manifest);
        }
    }
}
