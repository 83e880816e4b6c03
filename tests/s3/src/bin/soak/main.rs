//! The soak test: `soak --minutes 10 --kills 20`.
//!
//! The parent serves S3 from a directory behind the proxy, which continuously injects faults. It starts a child that
//! has the log open, with appenders, readers that follow, retention by age, and segments that move to S3. The child
//! prints every acknowledgement. The parent kills it at random times (`--seed`). After each kill the parent opens the
//! log itself and reads all of it. Every acknowledged record within the retention must exist once, in order, with its
//! content. Only older records may be missing, and records of an earlier read must be unchanged. Every second the child
//! checks that its counters are plausible. Then the next child starts; the last one is asked to stop. The minutes count
//! the children's time, without the reads. The run ends with figures, and fails if there was a violation.

#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests use the real OS")]

mod book;
mod child;
mod meter;
mod options;
mod parent;
mod record;

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let outcome = match arguments.first().map(String::as_str) {
        Some("child") => options::Options::parse(&arguments[1..]).and_then(|options| child::run(&options)),
        _ => options::Options::parse(&arguments).and_then(parent::run),
    };
    if let Err(what) = outcome {
        eprintln!("soak: {what}");
        std::process::exit(1);
    }
}
