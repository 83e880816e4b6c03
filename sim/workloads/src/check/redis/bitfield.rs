//! `BITFIELD` in the model: integers of any width, read and written bit by bit.

use super::bits::{bit, set_bit};
use super::model::{Call, Code, Db, Outcome, number};
use super::reply::Reply;

/// An integer within a string.
struct Field {
    is_signed: bool,
    width: usize,
    offset: usize,
}

impl Field {
    /// Parses the `encoding offset` arguments starting at index `at`.
    fn parse(at: usize, call: Call<'_>) -> Result<Field, Code> {
        let encoding = &call.args[at];
        let width = number(&encoding[1..])? as usize;
        Ok(Field { is_signed: encoding[0] == b'i', width, offset: call.number(at + 1)? as usize })
    }

    fn min_value(&self) -> i128 {
        if self.is_signed { -(1 << (self.width - 1)) } else { 0 }
    }

    fn max_value(&self) -> i128 {
        self.min_value() + (1 << self.width) - 1
    }

    fn wrap(&self, value: i128) -> i128 {
        (value - self.min_value()).rem_euclid(1 << self.width) + self.min_value()
    }

    fn read(&self, bytes: &[u8]) -> i128 {
        let bits = (self.offset..self.offset + self.width).map(|at| bit(bytes, at));
        self.wrap(bits.fold(0, |value, bit| value << 1 | i128::from(bit)))
    }

    /// Writes a value under the `overflow` policy and returns the stored value. The string grows even if `FAIL` rejects
    /// the write.
    fn write(&self, bytes: &mut Vec<u8>, value: i128, overflow: &str) -> Option<i128> {
        bytes.resize(bytes.len().max((self.offset + self.width).div_ceil(8)), 0);
        let stored = match overflow {
            "sat" => value.clamp(self.min_value(), self.max_value()),
            "fail" if self.wrap(value) != value => return None,
            _ => self.wrap(value),
        };

        for at in 0..self.width {
            set_bit(bytes, self.offset + at, stored >> (self.width - 1 - at) & 1 == 1);
        }
        Some(stored)
    }
}

pub(super) fn run(db: &mut Db, name: &str, call: Call<'_>) -> Option<Outcome> {
    name.starts_with("bitfield").then(|| bitfield(db, call))
}

fn bitfield(db: &mut Db, call: Call<'_>) -> Outcome {
    let mut bytes = db.string(&call.args[1])?.cloned().unwrap_or_default();
    let mut overflow = "wrap".to_owned();
    let mut has_written = false;
    let mut results = Vec::new();

    let mut at = 2;
    while at < call.args.len() {
        let operation = call.word(at);
        if operation == "overflow" {
            overflow = call.word(at + 1);
            at += 2;
            continue;
        }

        let field = Field::parse(at + 1, call)?;
        let old = field.read(&bytes);
        if operation == "get" {
            results.push(Some(old));
            at += 3;
            continue;
        }

        let operand = i128::from(call.number(at + 3)?);
        results.push(if operation == "set" {
            field.write(&mut bytes, operand, &overflow).and(Some(old))
        } else {
            field.write(&mut bytes, old + operand, &overflow)
        });
        has_written = true;
        at += 4;
    }

    if has_written {
        db.change(&call.args[1], bytes);
    }
    let to_reply = |result: Option<i128>| result.map_or(Reply::Null, |value| Reply::Integer(value as i64));
    Ok(Reply::Array(results.into_iter().map(to_reply).collect()))
}
