//! Renders a multi-node run as an HTML page, with a column per node and time running downwards.
//!
//! Each column shows the node's starts, exits, log and messages, along with client messages and operator commands.
//! Global faults span all columns. The page contains no scripts, and all text is escaped.

use super::View;
use crate::{Event, Outcome, TraceEvent};
use std::fmt::Write;

const PAGE: &str = include_str!("nodes.html");
const LEGEND: &str = " &middot; Colours: <span class=leader>leader</span>, <span class=operator>operator</span>, \
    <span class=warning>warning</span>";
/// Maximum number of rows. The middle of a longer run is omitted.
const ROWS_MAX: usize = 20_000;

/// Maximum number of summary lines.
const SUMMARY_LINES: usize = 16;

/// The view for multi-node tests.
pub(crate) const VIEW: View = View { summary, page };

/// Lists the most recent node events, excluding process starts. Network messages are shown only if there is nothing
/// else.
fn summary(outcome: &Outcome) -> String {
    let is_shown =
        |event: &&TraceEvent| split(event).is_some_and(|(_, text)| text != "starts" && class(text) != "client");
    let mut events: Vec<&TraceEvent> = outcome.trace.iter().filter(is_shown).collect();
    if events.is_empty() {
        events.extend(outcome.trace.iter().filter(|event| split(event).is_some()));
    }
    let last = &events[events.len().saturating_sub(SUMMARY_LINES)..];
    let line = |event: &&TraceEvent| {
        let (node, text) = split(event)?;
        Some(format!("    {:7.3} s  {}: {text}\n", event.ns as f64 / 1e9, name(outcome, node)))
    };
    format!("  the last events:\n{}", last.iter().filter_map(line).collect::<String>())
}

/// Returns the name recorded when the node first started, or "node N" if it has none.
fn name(outcome: &Outcome, node: usize) -> String {
    let start = outcome.trace.iter().find(|event| event.event == Event::Start && event.b == node as u64);
    start.filter(|start| !start.note.is_empty()).map_or_else(|| format!("node {node}"), |start| start.note.clone())
}

/// Splits a `node N: text` annotation into the node number and the text.
fn split(event: &TraceEvent) -> Option<(usize, &str)> {
    if event.event != Event::Told {
        return None;
    }
    let (node, text) = event.note.strip_prefix("node ")?.split_once(": ")?;
    Some((node.parse().ok().filter(|node| *node > 0)?, text))
}

/// Returns the CSS class for a line in a node's column.
fn class(text: &str) -> &'static str {
    match text.split(' ').next().unwrap_or_default() {
        "client" | "sends" | "receives" => "client",
        "operator" => "operator",
        "WARN" | "ERROR" => "log warning",
        "INFO" if text.contains("(this node) leads") => "log leader",
        "INFO" | "DEBUG" | "aikv" => "log",
        _ => "process",
    }
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

/// Returns a line as HTML. Command-line flags are collapsed.
fn cell(text: &str) -> String {
    if text.starts_with("starts ")
        && let Some((start, flags)) = text.split_once(" with --")
    {
        return format!("<details><summary>{}</summary>--{}</details>", escape(start), escape(flags));
    }
    escape(text)
}

/// Renders a run as an HTML page. The run must have recorded its trace.
pub fn page(title: &str, outcome: &Outcome) -> String {
    let mut events: Vec<&TraceEvent> =
        outcome.trace.iter().filter(|event| matches!(event.event, Event::Told | Event::Fault)).collect();
    let nodes = events.iter().filter_map(|event| split(event)).map(|(node, _)| node).max().unwrap_or(1);
    let omitted = events.len().saturating_sub(ROWS_MAX);
    events.drain(events.len().min(ROWS_MAX / 2)..events.len().min(ROWS_MAX / 2) + omitted);
    let title = escape(title);
    let mut page = PAGE.to_owned();
    let verdict = outcome.violation.as_ref().map_or("<p class=good>no violation</p>".to_owned(), |violation| {
        format!(
            "<p class=bad role=alert>{} <a href=#end>Go to the end of the run.</a></p>",
            escape(&violation.to_string())
        )
    });
    let _ = write!(page, "<title>{title}</title><h1>{title}</h1>{verdict}\n<p>Show");

    for (class, colour, name) in
        [("client", "client", "messages"), ("log", "dim", "logs"), ("fault", "fault", "faults")]
    {
        let _ = write!(
            page,
            " <label><input type=checkbox id={class} checked> <i style='color: var(--{colour})'>{name}</i></label>"
        );
    }

    if events.iter().filter_map(|event| split(event)).any(|(_, text)| class(text).starts_with("log")) {
        page.push_str(LEGEND);
    }
    page.push_str("</p>\n<table><thead><tr><th>seconds");
    for node in 1..=nodes {
        let _ = write!(page, "<th>{}", escape(&name(outcome, node)));
    }

    page.push_str("<tbody>\n");
    for (at, event) in events.into_iter().enumerate() {
        if at == ROWS_MAX / 2 && omitted > 0 {
            let _ = writeln!(page, "<tr><td><td colspan={nodes}>{omitted} rows omitted");
        }
        let seconds = event.ns as f64 / 1e9;
        let _ = match split(event) {
            Some((node, text)) => {
                let before = "<td>".repeat(node - 1);
                let after = "<td>".repeat(nodes - node);
                writeln!(page, "<tr class='{}'><td>{seconds:.4}{before}<td>{}{after}", class(text), cell(text))
            }
            None => writeln!(page, "<tr class=fault><td>{seconds:.4}<td colspan={nodes}>{}", escape(&event.note)),
        };
    }
    page + "</table><p id=end>The run ends here.</p>\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_escaped_and_placed_in_node_columns() {
        let annotation =
            |note: &str| TraceEvent { index: 0, ns: 0, fiber: None, event: Event::Told, a: 0, b: 0, note: note.into() };
        let trace = vec![
            annotation("node 2: client 1 sends GET <b>"),
            annotation("node 3: is killed"),
            annotation("the faults end"),
        ];
        let page = page("a <run>", &Outcome { trace, ..Outcome::default() });
        assert!(page.contains("<tr class='client'><td>0.0000<td><td>client 1 sends GET &lt;b&gt;<td>\n"), "{page}");
        assert!(page.contains("<td colspan=3>the faults end") && page.contains("<h1>a &lt;run&gt;</h1>"), "{page}");
    }
}
