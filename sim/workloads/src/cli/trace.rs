//! `sim trace`: prints every event of a run in a human- or machine-readable format.

use super::{Common, load_case};
use aidb_sim::Event;
use aidb_sim::report::page::{self, page};
use clap::{Args, ValueEnum};
use std::path::{Path, PathBuf};

/// Print every event of a run
#[derive(Args)]
pub(crate) struct Command {
    /// The seed
    #[arg(long, short, conflicts_with = "file", required_unless_present = "file")]
    seed: Option<u64>,
    /// A .simcase file
    file: Option<String>,
    /// Output format
    #[arg(long, value_enum, default_value_t = Format::Text)]
    format: Format,
    /// Write the trace to FILE as a self-contained HTML page
    #[arg(long, value_name = "FILE", conflicts_with = "format")]
    html: Option<PathBuf>,
    #[command(flatten)]
    common: Common,
}

#[derive(Clone, Copy, ValueEnum)]
enum Format {
    /// One line for each event
    Text,
    /// Only requests, replies, log lines and faults
    Story,
    /// One JSON object for each event; `sim diff` reads it
    Jsonl,
    /// The same HTML page as --html
    Html,
}

impl Command {
    pub(crate) fn run(self) -> Result<bool, String> {
        let text = self.seed.map_or_else(|| self.file.clone().unwrap_or_default(), |seed| seed.to_string());
        let mut case = load_case(&text, &self.common)?;
        case.world.record_trace = true;
        let outcome = case.run().outcome;
        let page = if case.profile.runs_server() { page::nodes::page } else { page };
        let planted: String = case.world.planted.iter().map(|bug| format!(", planted {bug}")).collect();
        let page = || page(&format!("{} {text}{planted}", case.profile), &outcome);
        let events = outcome.trace.iter();
        let out: String = match self.format {
            _ if self.html.is_some() => String::new(),
            Format::Text => events.map(|event| event.to_string() + "\n").collect(),
            Format::Story => {
                let highlights = events.filter(|event| matches!(event.event, Event::Told | Event::Fault));
                highlights.map(|event| format!("{:10.4} {}\n", event.ns as f64 / 1e9, event.note)).collect()
            }
            Format::Jsonl => events.map(|event| serde_json::to_string(event).expect("plain data") + "\n").collect(),
            Format::Html => page(),
        };

        if let Some(file) = &self.html {
            write(file, &page())?;
        }

        // Ignore write errors, because a closed pipe (as with `| head`) is not a failure.
        let _ = std::io::Write::write_all(&mut std::io::stdout().lock(), out.as_bytes());
        match &outcome.violation {
            Some(violation) => eprintln!("VIOLATION: {violation}"),
            None => eprintln!("no violation; hash {:016x}, {} events", outcome.hash, outcome.events),
        }
        Ok(outcome.violation.is_none())
    }
}

#[expect(clippy::disallowed_methods, reason = "real file I/O, outside the simulated world")]
fn write(file: &Path, page: &str) -> Result<(), String> {
    std::fs::write(file, page).map_err(|error| format!("cannot write {}: {error}", file.display()))?;
    eprintln!("written: {}", file.display());
    Ok(())
}
