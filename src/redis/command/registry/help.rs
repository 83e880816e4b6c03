//! Builds a container command's `HELP` reply from its subcommand definitions.

use super::Command;
use crate::resp::Encoder;

/// Replies with the subcommands in `rows`, each with its arguments and a summary.
pub fn help<F>(out: &mut Encoder, rows: &[Command<F>]) {
    let container = rows.first().and_then(|row| row.spec.name.split_once('|')).map_or("", |(container, _)| container);
    let lines: Vec<(String, &str)> = rows
        .iter()
        .map(|row| {
            let name = row.spec.name[container.len()..].trim_start_matches('|').to_uppercase();
            (format!("{name} {}", row.spec.syntax).trim_end().to_owned(), row.spec.summary)
        })
        .collect();
    help_lines(out, container, lines.iter().map(|(usage, summary)| (usage.as_str(), *summary)));
}

/// Like [`help`], but takes syntax and summary pairs for subcommands that are not in a command table.
pub fn help_lines<'l>(out: &mut Encoder, container: &str, lines: impl ExactSizeIterator<Item = (&'l str, &'l str)>) {
    out.array(1 + 2 * lines.len());
    out.simple(&format!("{} <subcommand>, which is one of:", container.to_uppercase()));
    for (usage, summary) in lines {
        out.simple(usage);
        out.simple(&format!("    {summary}"));
    }
}
