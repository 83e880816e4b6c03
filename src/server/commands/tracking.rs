//! `CLIENT TRACKING` and related commands, which configure invalidation for client-side caching.
//!
//! Source: `tracking.c` and `networking.c` of Redis 7.0, for the texts and the valid combinations.

use super::{Flow, SYNTAX, SessionState, integer};
use crate::Server;
use crate::clients::state_charge::{StateCharge, TOO_MUCH_STATE};
use crate::clients::tracking::TrackingOptions;
use crate::resume::format::{Properties, flag};
use crate::table::Registered;
use aidb_redis::command::registry::tags::KEEPS_CACHING;

/// The commands whose reads are tracked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum TrackingMode {
    #[default]
    All,
    /// Commands after `CLIENT CACHING YES`.
    OptIn,
    /// All commands except those after `CLIENT CACHING NO`.
    OptOut,
}

/// A session's tracking state.
#[derive(Debug, Default)]
pub(crate) struct ClientTracking {
    /// The tracking options, or `None` if tracking is off.
    on: Option<(TrackingOptions, TrackingMode)>,
    /// Whether `CLIENT CACHING` makes an exception for the next command.
    has_override: bool,
    charge: StateCharge,
}

/// Returns the memory of a client's prefixes, which the session holds once and the table twice.
fn prefix_bytes(targets: &TrackingOptions) -> usize {
    const OVERHEAD_BYTES: usize = 192;
    targets.prefixes.iter().map(|prefix| 3 * prefix.len() + OVERHEAD_BYTES).sum()
}

impl ClientTracking {
    /// Returns true if the next command's reads are tracked.
    #[inline]
    pub(crate) fn notes_reads(&self) -> bool {
        match &self.on {
            None => false,
            Some((targets, choice)) => !targets.broadcast && (*choice == TrackingMode::OptIn) == self.has_override,
        }
    }

    /// Returns true if `CLIENT CACHING` applies to the next command.
    #[inline]
    pub(crate) fn is_for_one(&self) -> bool {
        self.has_override
    }

    /// Clears the `CLIENT CACHING` override once its command or transaction has finished.
    #[inline]
    pub(crate) fn command_ended(&mut self, command: Option<&Registered>, is_queued: bool) {
        if self.has_override && !is_queued && !command.is_some_and(|command| command.has_tag(KEEPS_CACHING)) {
            self.has_override = false;
        }
    }
}

/// Turns tracking off for a session.
pub(crate) fn leave(server: &Server, state: &mut SessionState) {
    if std::mem::take(&mut state.tracks).on.is_some() {
        server.tracking.end(state.client.id);
        note(state);
    }
}

/// Adds the tracking options to a session's saved state.
pub(super) fn save(state: &SessionState, saved: &mut Properties) {
    let Some((targets, choice)) = &state.tracks.on else { return };
    saved.set(flag::TRACKS, true);
    saved.set(flag::BROADCAST, targets.broadcast);
    saved.set(flag::NO_LOOP, targets.no_loop);
    saved.set(flag::OPT_IN, *choice == TrackingMode::OptIn);
    saved.set(flag::OPT_OUT, *choice == TrackingMode::OptOut);
    saved.tracking_redirect = targets.redirect;
    saved.tracking_prefixes.clone_from(&targets.prefixes);
}

/// Restores a resumed session's tracking options.
pub(super) fn restore(server: &Server, state: &mut SessionState, saved: &Properties) {
    if !saved.has(flag::TRACKS) {
        return;
    }
    let targets = TrackingOptions {
        redirect: saved.tracking_redirect,
        broadcast: saved.has(flag::BROADCAST),
        prefixes: saved.tracking_prefixes.clone(),
        no_loop: saved.has(flag::NO_LOOP),
    };
    let choice = match (saved.has(flag::OPT_IN), saved.has(flag::OPT_OUT)) {
        (true, _) => TrackingMode::OptIn,
        (_, true) => TrackingMode::OptOut,
        _ => TrackingMode::All,
    };
    server.tracking.begin(&state.client, &targets);
    let mut charge = StateCharge::default();
    charge.grow(&state.client, prefix_bytes(&targets));
    state.tracks = ClientTracking { on: Some((targets, choice)), has_override: saved.has(flag::CACHING), charge };
    note(state);
}

/// Copies the tracking state to the client info.
fn note(state: &SessionState) {
    let targets = state.tracks.on.as_ref().map(|(targets, _)| targets);
    let protocol = state.out.protocol;
    state.client.notes(|notes| {
        notes.protocol = protocol;
        notes.tracks = targets.is_some();
        notes.tracks_prefixes = targets.is_some_and(|targets| targets.broadcast);
        notes.tracking_redirect = targets.map_or(0, |targets| targets.redirect);
        notes.tracking_broken = false;
    });
}

/// Parses the `CLIENT TRACKING` options. Returns the error reply on failure.
fn options(server: &Server, args: &[&[u8]]) -> Result<(TrackingOptions, TrackingMode), &'static str> {
    let mut targets = TrackingOptions::default();
    let mut opt_in = false;
    let mut opt_out = false;
    let mut rest = args;
    while let [option, tail @ ..] = rest {
        rest = match (option.to_ascii_lowercase().as_slice(), tail) {
            (b"redirect", [id, tail @ ..]) => {
                if targets.redirect != 0 {
                    return Err("ERR A client can only redirect to a single other client");
                }
                let id = integer(id).ok_or("ERR value is not an integer or out of range")?;
                let target = u64::try_from(id).ok().and_then(|id| server.clients.get(id));
                targets.redirect = target.ok_or("ERR The client ID you want redirect to does not exist")?.id;
                tail
            }
            (b"prefix", [prefix, tail @ ..]) => {
                targets.prefixes.push(prefix.to_vec());
                tail
            }
            (b"bcast", tail) => {
                targets.broadcast = true;
                tail
            }
            (b"optin", tail) => {
                opt_in = true;
                tail
            }
            (b"optout", tail) => {
                opt_out = true;
                tail
            }
            (b"noloop", tail) => {
                targets.no_loop = true;
                tail
            }
            _ => return Err(SYNTAX),
        };
    }

    if !targets.broadcast && !targets.prefixes.is_empty() {
        return Err("ERR PREFIX option requires BCAST mode to be enabled");
    }
    if targets.broadcast && (opt_in || opt_out) {
        return Err("ERR OPTIN and OPTOUT are not compatible with BCAST");
    }

    match (opt_in, opt_out) {
        (true, true) => Err("ERR You can't use both OPTIN mode and OPTOUT mode"),
        (true, false) => Ok((targets, TrackingMode::OptIn)),
        (false, true) => Ok((targets, TrackingMode::OptOut)),
        (false, false) => Ok((targets, TrackingMode::All)),
    }
}

/// Returns an error reply if any two prefixes overlap.
fn overlap(old: &[Vec<u8>], new: &[Vec<u8>]) -> Option<Vec<u8>> {
    let is_overlapping = |one: &[u8], other: &[u8]| one.starts_with(other) || other.starts_with(one);
    let text = |one: &[u8], kind: &[u8], other: &[u8]| {
        let rest = b"'. Prefixes for a single client must not overlap.";
        [&b"ERR Prefix '"[..], one, b"' overlaps with ", kind, b" prefix '", other, rest].concat()
    };
    for (at, one) in new.iter().enumerate() {
        if let Some(other) = old.iter().find(|other| *other != one && is_overlapping(one, other)) {
            return Some(text(one, b"an existing", other));
        }
        if let Some(other) = new[at + 1..].iter().find(|other| is_overlapping(one, other)) {
            return Some(text(one, b"another provided", other));
        }
    }
    None
}

pub(super) fn track(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    let (mut targets, choice) = match options(server, &args[3..]) {
        Ok(options) => options,
        Err(text) => return state.refuse(text),
    };
    match args[2].to_ascii_lowercase().as_slice() {
        b"on" => {}
        b"off" => {
            leave(server, state);
            state.gather();
            return state.ok();
        }
        _ => return state.refuse(SYNTAX),
    }

    if let Some((before, chosen)) = &state.tracks.on {
        if before.broadcast != targets.broadcast {
            return state.refuse(
                "ERR You can't switch BCAST mode on/off before disabling tracking for this client, and then re-enabling it \
                 with a different mode.",
            );
        }

        if matches!(
            (chosen, choice),
            (TrackingMode::OptIn, TrackingMode::OptOut) | (TrackingMode::OptOut, TrackingMode::OptIn)
        ) {
            return state.refuse(
                "ERR You can't switch OPTIN/OPTOUT mode before disabling tracking for this client, and then re-enabling it \
                 with a different mode.",
            );
        }

        if let Some(text) = overlap(&before.prefixes, &targets.prefixes) {
            return state.refuse(text);
        }
        let more = before.prefixes.iter().filter(|prefix| !targets.prefixes.contains(prefix)).cloned();
        targets.prefixes = more.collect::<Vec<_>>().into_iter().chain(targets.prefixes).collect();
    } else if let Some(text) = overlap(&[], &targets.prefixes) {
        return state.refuse(text);
    }

    if targets.broadcast && args[3..].iter().all(|arg| !arg.eq_ignore_ascii_case(b"prefix")) {
        targets.prefixes.push(Vec::new());
    }
    if !state.tracks.charge.try_resize(&state.client, prefix_bytes(&targets)) {
        return state.refuse(TOO_MUCH_STATE);
    }
    server.tracking.begin(&state.client, &targets);
    state.tracks.on = Some((targets, choice));
    state.tracks.has_override = false;
    note(state);
    state.ok()
}

pub(super) fn caching(_: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    let Some((_, choice)) = &state.tracks.on else {
        return state.refuse(
            "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode enabled",
        );
    };
    let (needed, refusal) = match args[2].to_ascii_lowercase().as_slice() {
        b"yes" => (TrackingMode::OptIn, "ERR CLIENT CACHING YES is only valid when tracking is enabled in OPTIN mode."),
        b"no" => (TrackingMode::OptOut, "ERR CLIENT CACHING NO is only valid when tracking is enabled in OPTOUT mode."),
        _ => return state.refuse(SYNTAX),
    };
    if *choice != needed {
        return state.refuse(refusal);
    }
    state.tracks.has_override = true;
    state.ok()
}

pub(super) fn redirect(_: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    state.out.integer(state.tracks.on.as_ref().map_or(-1, |(targets, _)| targets.redirect as i64));
    Flow::Continue
}

pub(super) fn info(server: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    let needed = state.tracks.on.as_ref().map_or(0, |(targets, _)| prefix_bytes(targets) / 3);
    if !state.reserve_reply(needed) {
        return state.retry_reply(state.out.len(), needed);
    }

    let SessionState { tracks, out, client, .. } = state;
    out.buffer().reserve(needed);
    let mut flags = vec![if tracks.on.is_some() { "on" } else { "off" }];
    if let Some((targets, choice)) = &tracks.on {
        flags.extend(targets.broadcast.then_some("bcast"));
        let (chosen, exception) = match choice {
            TrackingMode::All => (None, None),
            TrackingMode::OptIn => (Some("optin"), Some("caching-yes")),
            TrackingMode::OptOut => (Some("optout"), Some("caching-no")),
        };
        flags.extend(chosen);
        if tracks.has_override {
            flags.extend(exception);
        }
        flags.extend(targets.no_loop.then_some("noloop"));
        flags.extend(server.tracking.is_broken(client.id).then_some("broken_redirect"));
    }

    out.map(3);
    out.bulk(b"flags");
    out.set(flags.len());
    for flag in &flags {
        out.bulk(flag.as_bytes());
    }

    out.bulk(b"redirect");
    out.integer(tracks.on.as_ref().map_or(-1, |(targets, _)| targets.redirect as i64));
    out.bulk(b"prefixes");
    let prefixes = tracks.on.as_ref().map_or(&[][..], |(targets, _)| &targets.prefixes);
    out.array(prefixes.len());
    for prefix in prefixes {
        out.bulk(prefix);
    }
    Flow::Continue
}
