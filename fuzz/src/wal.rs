//! WAL records: decoded records encode to the same bytes.

use aidb_engine::lsm::batch::format::{LogRecords, put_operation, record_header};

/// Decodes `input` as the frame payload of a commit group.
pub fn batch(input: &[u8]) {
    let mut end = 0;
    for record in LogRecords::new(input) {
        let Ok((at, record)) = record else { return };
        let mut again = record_header(record.first, record.count).to_vec();
        let mut count = 0;
        for operation in record.operations() {
            put_operation(&mut again, operation.expect("decoding validated the whole record"));
            count += 1;
        }
        assert_eq!(
            (at.start, again.as_slice(), count),
            (end, &input[at.clone()], record.count),
            "the record did not round-trip"
        );
        end = at.end;
    }
    assert_eq!(end, input.len(), "trailing bytes were not decoded");
}
