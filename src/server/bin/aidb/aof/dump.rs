//! `aidb aof dump`: prints the frames of a segment file or archived object, including corrupt frames.

use super::Output;
use super::image::Image;
use super::location::{Keys, error_text};
use super::show::time;
use aidb_engine::aof::record::format::Records;
use aidb_engine::log::FrameKind;
use aidb_engine::log::compact::format::StoredHeader;
use aidb_engine::log::crypt::{SegmentKey, segment_key};
use aidb_engine::log::format::{ALIGN, FRAME_BYTES, Fault, HEADER_BYTES, SegmentHeader};
use aidb_engine::lsm::batch::format::{LogRecords, Operation};
use clap::{Args, ValueEnum};
use std::path::PathBuf;

/// Shown below the list of options.
pub(super) const HELP: &str = "\
Columns: offset in the file, position in the log, kind, records, first id, time, how far the log was known to be durable
when the frame was written, tag, payload size. The dump stops at the first offset without a valid frame, and prints the reason.
That is normal in an active segment or after a crash. Exits with 1 if a valid frame follows that offset.
A compact frame in a database's WAL has no time of its own, which is shown as -.";

/// Options of `aidb aof dump`.
#[derive(Args, Clone, Debug)]
pub(crate) struct Options {
    /// A segment file, or an archived segment object.
    file: PathBuf,
    #[command(flatten)]
    keys: Keys,
    /// Shows the records too.
    #[arg(long, value_enum)]
    records: Option<PayloadFormat>,
    /// Maximum number of frames to print.
    #[arg(long)]
    limit: Option<usize>,
}

impl Options {
    /// Returns options that dump a database WAL's operations, continuing past corruption.
    pub(crate) fn for_wal(file: PathBuf, keys_file: Option<PathBuf>, limit: Option<usize>) -> Options {
        Options { file, keys: Keys { keys_file }, records: Some(PayloadFormat::Operations), limit }
    }

    /// Returns options that dump a Raft log, whose records are not WAL operations.
    pub(crate) fn for_raft_log(file: PathBuf, keys_file: Option<PathBuf>, limit: Option<usize>) -> Options {
        Options { file, keys: Keys { keys_file }, records: Some(PayloadFormat::Text), limit }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum PayloadFormat {
    /// As text, with bytes outside printable ASCII escaped.
    Text,
    /// As hexadecimal digits.
    Hex,
    /// As database WAL operations: sequence number, keyspace, kind, key, value.
    Operations,
}

/// Prints the segment's header and frames.
pub(crate) fn run(options: &Options) -> Result<(), String> {
    let keys = options.keys.ring()?;
    let image = Image::open(&options.file, keys.as_ref())?;
    let name = options.file.display();
    let start = image.read(0, HEADER_BYTES)?;
    let header = SegmentHeader::decode(&start).map_err(|fault| format!("{name}: the segment header {fault}"))?;

    // Segment and frame headers are not encrypted, so the key is only needed to print payloads.
    let key = match options.records {
        Some(_) => segment_key(keys.as_ref(), &header, &options.file).map_err(error_text)?,
        None => None,
    };
    let mut output = Output::new();
    output.line(&format_header(&header))?;
    let limit = options.limit.unwrap_or(usize::MAX);
    let dump = Dump { image: &image, header, key, payload_format: options.records, limit };
    let frame_after_corruption = dump.print_frames(&mut output)?;
    output.flush()?;
    match frame_after_corruption {
        None => Ok(()),
        Some(offset) => Err(format!("{name} is damaged: a valid frame follows at offset {offset}")),
    }
}

fn format_header(header: &SegmentHeader) -> String {
    let key = match header.key_id {
        0 => "not encrypted".to_owned(),
        id => format!("encrypted with key {id}"),
    };
    format!(
        "# segment {}, version {}, log {}, epoch {}, from lsn {}, id {}, {}, {key}\n# offset\tlsn\tkind\trecords\tid\ttime\tdurable\ttag\tbytes",
        header.segment_no,
        header.version as u8,
        hex::encode(header.log_id),
        header.epoch,
        header.base_lsn,
        header.base_id,
        time(header.base_ts),
    )
}

struct Dump<'a> {
    image: &'a Image,
    header: SegmentHeader,
    key: Option<SegmentKey>,
    payload_format: Option<PayloadFormat>,
    limit: usize,
}

impl Dump<'_> {
    fn lsn(&self, offset: u64) -> u64 {
        self.header.base_lsn.saturating_add(offset - HEADER_BYTES as u64)
    }

    /// Decodes the frame header at the start of `bytes`, which were read from `offset`.
    fn decode(&self, bytes: &[u8], offset: u64) -> Result<StoredHeader, Fault> {
        StoredHeader::decode(bytes, &self.header, &self.header.location(self.lsn(offset)))
    }

    /// Reads the header and stored payload of the frame at `offset`.
    fn read_frame(&self, offset: u64) -> Result<Result<(StoredHeader, Vec<u8>), Fault>, String> {
        let bytes = self.image.read(offset, FRAME_BYTES)?;
        let frame = self.decode(&bytes, offset);
        let frame = match frame.and_then(|frame| self.header.admit(&frame.fields).map(|()| frame)) {
            Ok(frame) => frame,
            Err(fault) => return Ok(Err(fault)),
        };
        let payload_offset = offset + frame.header_bytes() as u64;
        if frame.fields.stored_bytes() > self.image.bytes().saturating_sub(payload_offset) {
            return Ok(Err(Fault::Overrun));
        }

        let stored = self.image.read(payload_offset, frame.fields.stored_bytes() as usize)?;
        if !frame.fields.payload_is_good(&stored) {
            return Ok(Err(Fault::PayloadChecksum));
        }
        Ok(Ok((frame, stored)))
    }

    /// Prints the frames. If a valid frame follows an invalid one, which indicates corruption, returns its offset.
    fn print_frames(&self, output: &mut Output) -> Result<Option<u64>, String> {
        let mut offset = HEADER_BYTES as u64;
        let mut printed = 0;
        let mut frame_after_corruption = None;
        while output.is_open() && printed < self.limit {
            printed += 1;
            match self.read_frame(offset)? {
                Ok((frame, mut stored)) => {
                    self.print_frame(output, offset, &frame)?;
                    if self.payload_format.is_some() {
                        self.print_records(output, offset, &frame, &mut stored)?;
                    }
                    offset += frame.frame_bytes();
                }
                Err(fault) => {
                    output.line(&format!("# offset {offset}: what follows {fault}"))?;
                    if self.payload_format != Some(PayloadFormat::Operations) {
                        return self.find_frame_after(offset, true);
                    }
                    let Some(next) = self.find_frame_after(offset, false)? else { break };
                    frame_after_corruption = frame_after_corruption.or(Some(next));
                    output.line(&format!("# offset {next}: a valid frame"))?;
                    offset = next;
                }
            }

            if offset >= self.image.bytes() {
                break;
            }
        }
        Ok(frame_after_corruption)
    }

    fn print_frame(&self, output: &mut Output, offset: u64, header: &StoredHeader) -> Result<(), String> {
        let frame = &header.fields;
        let kind = match frame.kind {
            FrameKind::Data => "data",
            FrameKind::Mark => "mark",
            FrameKind::Footer => "footer",
            FrameKind::Meta => "meta",
            FrameKind::Rewrite => "rewrite",
        };

        let lsn = self.lsn(offset);
        let durable = frame.durable(lsn).map_or_else(|| "-".into(), |durable| durable.to_string());
        let ts = if header.is_compact { "-".into() } else { time(frame.ts) };
        let tag = frame.tag;
        let len = frame.len;
        let count = frame.count;
        let id = frame.first_id;
        output.line(&format!("{offset}\t{lsn}\t{kind}\t{count}\t{id}\t{ts}\t{durable}\t{tag}\t{len}"))
    }

    fn print_records(
        &self,
        output: &mut Output,
        offset: u64,
        header: &StoredHeader,
        stored: &mut [u8],
    ) -> Result<(), String> {
        let frame = &header.fields;
        if frame.tagged
            && let Some(key) = &self.key
            && !key.open_frame(frame, self.lsn(offset), stored)
        {
            return output.line(&format!("\t{}", Fault::Authentication));
        }

        let mut payload = header.omitted_prefix().map(Vec::from).unwrap_or_default();
        payload.extend_from_slice(stored.get(..frame.len as usize).unwrap_or_default());
        let payload = &payload[..];
        let show = |record: &[u8]| match self.payload_format {
            Some(PayloadFormat::Hex) => hex::encode(record),
            _ => record.escape_ascii().to_string(),
        };
        if frame.kind != FrameKind::Data {
            return output.line(&format!("\t{}", show(payload)));
        }
        if self.payload_format == Some(PayloadFormat::Operations) {
            return operations(output, payload);
        }

        for (id, record) in (frame.first_id..).zip(Records::new(payload, frame.count)) {
            match record {
                Ok(record) => output.line(&format!("\t{id}\t{}", show(record)))?,
                // Not a record log frame. A database WAL, for example, has its own payload format.
                Err(_) => return output.line(&format!("\tnot records: {}", show(payload))),
            }
        }
        Ok(())
    }

    /// Searches for a valid frame after offset `end`. With `must_prove_durable`, a frame counts only if it shows that
    /// the log was durable beyond `end`.
    fn find_frame_after(&self, end: u64, must_prove_durable: bool) -> Result<Option<u64>, String> {
        const WINDOW_BYTES: usize = 1 << 16;
        let mut start = end + ALIGN;
        loop {
            let window = self.image.read(start, WINDOW_BYTES)?;
            // A full header may continue in the next window, but the file may end with a shorter one.
            let header_bytes = if window.len() < WINDOW_BYTES { StoredHeader::BYTES_MIN } else { FRAME_BYTES };
            let mut at = 0;
            while at + header_bytes <= window.len() {
                let offset = start + at as u64;
                let frame = self.decode(&window[at..], offset);
                let durable = |frame: StoredHeader| frame.fields.durable(self.lsn(offset));
                let qualifies =
                    |frame| !must_prove_durable || durable(frame).is_some_and(|durable| durable > self.lsn(end));
                if frame.is_ok_and(qualifies) {
                    return Ok(Some(offset));
                }
                at += ALIGN as usize;
            }

            if window.len() < WINDOW_BYTES {
                return Ok(None);
            }
            start += at as u64;
        }
    }
}

/// Prints the operations in `payload`, which holds database WAL records.
pub(crate) fn operations(output: &mut Output, payload: &[u8]) -> Result<(), String> {
    for record in LogRecords::new(payload) {
        let (_, record) = match record {
            Ok(record) => record,
            Err(error) => return output.line(&format!("\t{error}: {}", payload.escape_ascii())),
        };
        for (seq, operation) in (record.first.0..).zip(record.operations()) {
            let Operation { keyspace, kind, key, value } = operation?;
            let key = key.escape_ascii();
            let value = value.escape_ascii();
            output.line(&format!("\t{seq}\t{keyspace}\t{kind:?}\t{key}\t{value}"))?;
        }
    }
    Ok(())
}
