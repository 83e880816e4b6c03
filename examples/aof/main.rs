//! The record log, one topic in each file. `cargo run --example aof` runs them all, and `cargo run --example aof tail` runs one.

mod archive;
mod encryption;
mod metrics;
mod read;
mod tail;
mod tickets;
mod truncate;

use std::process::ExitCode;

type Topic = (&'static str, fn() -> aidb::Result<()>);

const TOPICS: [Topic; 7] = [
    ("tickets", tickets::run),
    ("read", read::run),
    ("tail", tail::run),
    ("truncate", truncate::run),
    ("archive", archive::run),
    ("encryption", encryption::run),
    ("metrics", metrics::run),
];

fn main() -> aidb::Result<ExitCode> {
    let chosen: Vec<String> = std::env::args().skip(1).collect();
    let names = TOPICS.map(|(name, _)| name);
    if let Some(unknown) = chosen.iter().find(|name| !names.contains(&name.as_str())) {
        eprintln!("There is no topic {unknown}. Choose from: {}.", names.join(", "));
        return Ok(ExitCode::from(2));
    }

    for (name, run) in TOPICS {
        if chosen.is_empty() || chosen.iter().any(|chosen| chosen == name) {
            println!("--- {name}");
            run()?;
        }
    }
    Ok(ExitCode::SUCCESS)
}
