//! Classifies server errors by error code or by exact message.
//!
//! Checkers never match on substrings, because an unrelated error containing the same word would then pass.

use aidb_engine::base::template::Template;
use aidb_redis::command::{Failure, refusals};

/// Error codes that depend on the server's state rather than its data.
const STATE_CODES: [&str; 6] = ["LOADING", "READONLY", "MASTERDOWN", "MISCONF", "NOREPLICAS", "OOM"];
/// State-dependent errors that use the generic code `ERR` or `TRYAGAIN`.
const STATE_TEXTS: [Template; 7] = [
    refusals::STORE_FAILED,
    refusals::STORE_REPAIRS,
    refusals::DENIED_IN_SCRIPT,
    refusals::SORT_DENIED,
    refusals::NOT_IN_SCRIPT,
    refusals::WRITE_IN_READ_ONLY_SCRIPT,
    refusals::SCRIPT_KILLED,
];
/// Errors that only a cluster node may return.
const CLUSTER_TEXTS: [Template; 2] = [refusals::FEATURE_LACKING_AT_NODE, refusals::FEATURE_UNKNOWN_AT_NODES];

/// Returns the error code, which is the first word of the message.
pub(crate) fn code(text: &str) -> &str {
    text.split(' ').next().unwrap_or(text)
}

/// Strips the script name and line number from an error raised by a script.
fn strip_script_location(text: &str) -> &str {
    let raised = refusals::RAISED_BY_SCRIPT.values(text);
    raised.map_or(text, |values| values[0])
}

/// Returns whether `text` is the message for `failure`, ignoring any script location.
pub(crate) fn is_failure(text: &str, failure: &Failure) -> bool {
    strip_script_location(text) == failure.text()
}

/// Returns whether the entire error matches `template`, ignoring any script location.
pub(crate) fn is_whole(text: &str, template: Template) -> bool {
    template.matches(text) || template.matches(strip_script_location(text))
}

/// Matches an error's root cause against a template and returns its values. Callers prepend colon-separated context.
pub(crate) fn cause_in(text: &str, template: Template) -> Option<Vec<&str>> {
    let text = strip_script_location(text);
    let after_contexts = text.match_indices(": ").map(|(at, colon)| &text[at + colon.len()..]);
    [text].into_iter().chain(after_contexts).find_map(|cause| template.values(cause))
}

/// Returns whether a command was rejected, without effect, because of the server's state. `rejections.rs`
/// checks the cause when the reply is sent.
pub(super) fn is_refused_by_state(text: &str, is_cluster: bool) -> bool {
    if STATE_CODES.contains(&code(text)) || STATE_TEXTS.iter().any(|template| is_whole(text, *template)) {
        return true;
    }
    let is_cluster_error = code(text) == "CROSSSLOT"
        || is_failure(text, &Failure::ALL_SLOTS)
        || CLUSTER_TEXTS.iter().any(|template| is_whole(text, *template));
    is_cluster && is_cluster_error
}

/// Returns whether a command was rejected, without effect, because an older release could not read its result.
pub(super) fn is_ruled_out(text: &str) -> bool {
    is_whole(text, refusals::FEATURE_RULED_OUT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keywords_alone_do_not_match() {
        for text in ["ERR invalid slot", "ERR cluster is odd", "ERR no ACL here", "ERR bad storage", "OOMPH no"] {
            assert!(!is_refused_by_state(text, true), "{text}");
        }
        assert!(is_refused_by_state(&Failure::OUT_OF_MEMORY.text(), false));
        assert!(is_refused_by_state(&Failure::Store(aidb::Error::closed()).text(), false));
    }

    #[test]
    fn slot_errors_require_cluster_mode() {
        let raised = refusals::RAISED_BY_SCRIPT.fill(&[&Failure::ALL_SLOTS.text(), &"1f, on @user_script:1."]);
        assert!(is_refused_by_state(&raised, true));
        assert!(!is_refused_by_state(&raised, false));
    }

    #[test]
    fn root_cause_must_match_the_entire_suffix() {
        let template = Template("node {} has gone.");
        assert_eq!(cause_in("--join: cannot: node 3 has gone.", template), Some(vec!["3"]));
        assert_eq!(cause_in("no node 3 has gone.", template), None);
        assert_eq!(cause_in("node 3 has gone. Or not", template), None);
    }
}
