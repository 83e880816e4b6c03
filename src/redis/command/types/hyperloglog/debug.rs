//! `PFDEBUG` shows the internal state of a value. `PFSELFTEST` checks the assumptions of the other commands.

use super::estimate::{self, register_of};
use super::format::{REGISTERS, SPARSE_BYTES_MAX, register, set_register};
use super::read;
use super::sketch::Sketch;
use super::union::RegisterUnion;
use crate::command::model::data_errors;
use crate::command::types::string::Body;
use crate::command::{Ctx, Failure, Outcome};
use crate::resp::Encoder;

pub(super) fn pfdebug(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let body = Body::open(ctx, args[2])?.ok_or(data_errors::HLL_NO_KEY)?;
    let mut sketch = read(ctx, &body)?;
    let mut converted = false;
    match args[1].to_ascii_lowercase().as_slice() {
        b"getreg" => {
            converted = sketch.make_dense()?;
            let registers = sketch.registers()?;
            out.array(REGISTERS);
            for index in 0..REGISTERS {
                out.integer(i64::from(registers.get(index)));
            }
        }
        b"decode" if sketch.is_dense() => return Err(data_errors::HLL_NOT_SPARSE),
        b"decode" => {
            let runs = sketch.runs().map(|(_, _, run)| match (run.value, run.bytes) {
                (0, 1) => format!("z:{}", run.len),
                (0, _) => format!("Z:{}", run.len),
                (value, _) => format!("v:{value},{}", run.len),
            });
            out.bulk(runs.collect::<Vec<_>>().join(" ").as_bytes());
        }
        b"encoding" => out.simple(if sketch.is_dense() { "dense" } else { "sparse" }),
        b"todense" => {
            converted = sketch.make_dense()?;
            out.integer(i64::from(converted));
        }
        _ => {
            let name = String::from_utf8_lossy(args[1]);
            return Err(Failure::Message(format!("ERR Unknown PFDEBUG subcommand '{name}'")));
        }
    }

    if converted {
        let bytes = sketch.into_bytes();
        body.save_as(ctx, &bytes)?;
    }
    Ok(())
}

/// Number of elements that the self-test adds. The estimate is checked at every power of ten.
const SELF_TEST_ELEMENTS: u64 = 100_000;

pub(super) fn pfselftest(ctx: &mut Ctx<'_>, _: &[&[u8]], out: &mut Encoder) -> Outcome {
    let failed = |reason: String| Err(Failure::Message(format!("ERR TESTFAILED {reason}")));
    let values: Vec<u8> = (0..REGISTERS).map(|_| ctx.random() as u8 & 63).collect();
    let mut registers = vec![0; REGISTERS * 6 / 8];
    for (number, value) in values.iter().enumerate() {
        set_register(&mut registers, number, *value);
    }

    for (number, value) in values.iter().enumerate() {
        let found = register(&registers, number);
        if found != *value {
            return failed(format!("Register {number} should be {value} but is {found}"));
        }
    }

    let seed = ctx.random();
    let mut reference = RegisterUnion::new();
    let mut sketch = Sketch::default();
    let mut checkpoint = 1;
    for number in 1..=SELF_TEST_ELEMENTS {
        let element = (number ^ seed).to_string();
        let (at, run) = register_of(element.as_bytes());
        reference.raise(at, run);
        sketch.raise(at, run)?;
        if number != checkpoint {
            continue;
        }

        checkpoint *= 10;
        if number < SPARSE_BYTES_MAX as u64 / 4 && sketch.is_dense() {
            return failed("sparse encoding not used".to_owned());
        }

        let count = estimate::count(&reference);
        if sketch.estimate()? != count {
            return failed("dense/sparse disagree".to_owned());
        }

        // Allow six standard errors, rounded up because even two out of ten elements can share a register.
        let tolerance = (6.0 * 1.04 / (REGISTERS as f64).sqrt() * number as f64).ceil() as u64;
        if count.abs_diff(number) > tolerance {
            return failed(format!("Too big error. card:{number} abserr:{}", count.abs_diff(number)));
        }
    }
    out.ok();
    Ok(())
}
