//! `MEMORY USAGE`: the stored size of a key, with its name and all its data.
//!
//! The record size is exact. A large collection's size is extrapolated from its first elements.

use crate::command::model::number::integer;
use crate::command::registry::{Keys, READONLY, SERVER};
use crate::command::types::{self, SizeQuery};
use crate::command::{Command, Ctx, Failure, Outcome};
use crate::resp::Encoder;

/// How many elements to sample if the client does not pass `SAMPLES`.
const DEFAULT_SAMPLES: u64 = 5;

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    Command::container("memory", MEMORY)
        .docs(SERVER, "4.0.0", "", "Reports memory usage."),
];

#[rustfmt::skip]
const MEMORY: &[Command] = &[
    Command::new("memory|usage", usage, "key [SAMPLES count]", Keys::SECOND, READONLY)
        .docs(SERVER, "4.0.0", "O(samples)", "Estimates the size of a key and its value in bytes.").key_flags(&["RO"]),
];

fn usage(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let key = args[2];
    let samples = match &args[3..] {
        [] => DEFAULT_SAMPLES,
        [name, count] if name.eq_ignore_ascii_case(b"samples") => {
            u64::try_from(integer(count)?).map_err(|_| Failure::SYNTAX)?
        }
        _ => return Err(Failure::SYNTAX),
    };

    ctx.no_touch();
    let Some(object) = ctx.get(key)? else {
        out.null();
        return Ok(());
    };
    let header = *object.header();
    let record_bytes = (key.len() + header.payload_at + object.payload().len()) as u64;
    let elements = match header.split {
        None => 0,
        Some((id, len)) => {
            let samples = if samples == 0 { u64::MAX } else { samples };
            (types::of(header.kind).element_bytes)(ctx, SizeQuery { key, id, len, samples })?
        }
    };
    out.integer((record_bytes + elements) as i64);
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::command::testing::Counted;

    #[test]
    fn usage_tracks_value_size_and_reads_only_the_samples() {
        let mut client = Counted::new();
        let members: Vec<String> = (1000..3000).map(|number| format!("member{number}")).collect();
        client.words("SET s abc");
        client.words("SETRANGE long 99999 x");
        client.words(&format!("SADD t {}", members.join(" ")));
        client.words(&format!("RPUSH l {}", members.join(" ")));
        let mut usage = |request: &str| {
            let (reply, cost) = client.words(request);
            assert!(cost.steps <= 7 || request.ends_with(" 0"), "{request}: {cost:?}");
            reply[1..].trim_end().parse::<usize>().expect("a number")
        };
        assert!((4..20).contains(&usage("MEMORY USAGE s")));
        assert!((100_000..100_100).contains(&usage("MEMORY USAGE long")));
        for key in ["t", "l"] {
            let estimate = usage(&format!("MEMORY USAGE {key}"));
            let exact = usage(&format!("MEMORY USAGE {key} SAMPLES 0"));
            assert!(exact > 2000 * 10 && estimate.abs_diff(exact) < exact / 20, "{key}: {estimate} of {exact}");
        }
        assert_eq!(client.words("MEMORY USAGE nothing").0, "$-1\r\n");
    }
}
