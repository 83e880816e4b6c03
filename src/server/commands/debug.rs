//! `DEBUG`: switches and inspection for tests. Refused unless `enable-debug-command` permits it.
//!
//! Switches for details that only Redis has, such as the memory layout of small values, are accepted without effect.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::task::Task;
use super::{COMMANDS as ALL, Command, Flow, SYNTAX, SessionState, Wait, integer};
use crate::Server;
use crate::config::DebugCommand;
use crate::table::request::{Request, Requests};
use aidb_consensus::runtime::tasks::run_blocking;
use aidb_engine::base::Error;
use aidb_redis::command::registry::tags::{NEEDS_DATA, tagged};
use aidb_redis::command::registry::{ADMIN, Keys, LOADING, NOSCRIPT, SERVER, STALE, SYSCMD, help_lines};
use aidb_redis::command::{Failure, dump, glob};
use aidb_redis::resp::{Encoder, Protocol};

/// Maximum `DEBUG SLEEP` duration.
const SLEEP_MAX: Duration = Duration::from_secs(3600);
/// Keys that `DEBUG POPULATE` writes in one batch.
const POPULATE_BATCH_KEYS: usize = 1000;

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    tagged(NEEDS_DATA, Command::new("debug", debug, "", Keys::NONE, ADMIN | NOSCRIPT | LOADING | STALE | SYSCMD))
        .docs(SERVER, "1.0.0", "", "Inspects and controls the server for tests.").arity(-2),
];

const HELP_LINES: &[(&str, &str)] = &[
    ("DIGEST", "Returns a digest of all data."),
    ("DIGEST-VALUE [key ...]", "Returns a digest of each given key's value."),
    ("ERROR message", "Returns the message as an error."),
    ("LOG message", "Writes a line to the log."),
    ("OBJECT key", "Returns a value's encoding and the length of its DUMP."),
    ("POPULATE count [prefix] [size]", "Creates test keys. Existing keys are kept."),
    ("PROTOCOL type", "Returns a sample reply of a RESP type."),
    ("RELOAD [NOSAVE]", "Saves and loads the RDB file. NOSAVE skips the save. A replica loads nothing."),
    ("SET-ACTIVE-EXPIRE 0|1", "Turns the background removal of expired keys off or on."),
    ("SLEEP seconds", "Blocks this connection for the given time."),
    ("STRINGMATCH-LEN length pattern", "Matches a pattern against a long text."),
    ("HELP", "Lists the subcommands."),
];

fn debug(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    let allowed = match server.config().debug_command {
        DebugCommand::No => false,
        DebugCommand::Local => state.client.is_local(),
        DebugCommand::Yes => true,
    };
    if !allowed {
        return state.refuse(
            "ERR DEBUG command not allowed. If the enable-debug-command option is set to \"local\", you can run it from a \
             local connection, otherwise you need to set this option in the configuration file, and then restart the \
             server.",
        );
    }

    let name = args[1].to_ascii_lowercase();
    match (name.as_slice(), &args[2..]) {
        (b"sleep", [seconds]) => {
            let seconds = std::str::from_utf8(seconds).ok().and_then(|text| text.parse::<f64>().ok()).unwrap_or(0.0);
            state.out.ok();
            Flow::Wait(Wait::Sleep(Duration::try_from_secs_f64(seconds).unwrap_or_default().min(SLEEP_MAX)))
        }
        (b"set-active-expire", [on]) => {
            server.expires_actively.store(*on != b"0", Ordering::Relaxed);
            state.ok()
        }
        (b"error", [text]) => state.refuse(text),
        (b"log", [text]) => {
            tracing::warn!("DEBUG LOG: {}", String::from_utf8_lossy(text));
            state.ok()
        }
        (b"protocol", [kind]) => protocol(state, kind),
        (b"stringmatch-len", [length, pattern]) => {
            let length = integer(length).and_then(|length| usize::try_from(length).ok()).unwrap_or(0).min(1 << 20);
            state.out.integer(i64::from(glob::matches(pattern, &vec![b'x'; length])));
            Flow::Continue
        }
        (
            b"change-repl-id"
            | b"dict-resizing"
            | b"jmap"
            | b"pause-cron"
            | b"quicklist-packed-threshold"
            | b"replybuffer"
            | b"set-disable-deny-scripts",
            _,
        ) => state.ok(),
        (b"htstats" | b"htstats-key" | b"listpack" | b"quicklist" | b"ziplist", _) => state
            .refuse("ERR this server does not use Redis' memory layout: DEBUG OBJECT key shows how a value is stored"),
        (b"loadaof", _) => {
            state.refuse("ERR the append-only file is only loaded at startup: restart the server, or use DEBUG RELOAD")
        }
        (b"help", []) => {
            help_lines(&mut state.out, "debug", HELP_LINES.iter().copied());
            Flow::Continue
        }
        (b"reload" | b"digest" | b"digest-value" | b"object" | b"populate", _) if state.messages.is_some() => {
            let name = String::from_utf8_lossy(&name).to_uppercase();
            state.refuse(format!("ERR DEBUG {name} is not allowed in transactions"))
        }
        (b"digest" | b"populate" | b"reload", _) if server.cluster.is_some() => {
            let name = String::from_utf8_lossy(&name).to_uppercase();
            state.refuse(format!("ERR DEBUG {name} is not available in a cluster"))
        }
        _ => run_data_subcommand(server, state, args[1], &args[2..]),
    }
}

/// Executes subcommands that take their own locks.
fn run_data_subcommand(server: &Server, state: &mut SessionState, name: &[u8], args: &[&[u8]]) -> Flow {
    match (name.to_ascii_lowercase().as_slice(), args) {
        (b"reload", options) => reload(state, options),
        (b"digest", []) => {
            let digest = || dump::digest(&server.backend.databases().freeze(server.env.wall().millis())?);
            reply_digest(state, run_blocking(digest));
            Flow::Continue
        }
        (b"digest-value", keys) => {
            state.out.array(keys.len());
            for key in keys {
                let context = state.context(server);
                let db = state.db;
                let databases = &server.backend.groups()[server.backend.group_of(key)];
                reply_digest(state, run_blocking(|| dump::digest_value(databases, context, db, key)));
            }
            Flow::Continue
        }
        (b"object", [key]) => object(server, state, key),
        (b"populate", [count, options @ ..]) if options.len() <= 2 => populate(server, state, count, options),
        _ => {
            let text = b"ERR unknown subcommand or wrong number of arguments for '";
            state.refuse([&text[..], name, b"'. Try DEBUG HELP."].concat())
        }
    }
}

fn reload(state: &mut SessionState, options: &[&[u8]]) -> Flow {
    let saves = match options {
        [] => true,
        [option] if option.eq_ignore_ascii_case(b"nosave") => false,
        _ => return state.refuse(SYNTAX),
    };
    Flow::Wait(Wait::Task(Task::Reload { saves }))
}

fn reply_digest(state: &mut SessionState, digest: Result<dump::Digest, Error>) {
    match digest {
        Ok(digest) => state.out.simple(&hex::encode(digest)),
        Err(error) => state.out.error(Failure::Store(error).text().as_bytes()),
    }
}

/// Replies with a sample value of the given RESP type, for testing client libraries.
fn protocol(state: &mut SessionState, kind: &[u8]) -> Flow {
    let out = &mut state.out;
    match kind.to_ascii_lowercase().as_slice() {
        b"string" => out.bulk(b"Hello World"),
        b"integer" => out.integer(12345),
        #[expect(clippy::approx_constant, reason = "clients compare it with what Redis says")]
        b"double" => out.double(3.141),
        b"null" => out.null(),
        b"array" | b"set" => {
            if kind.eq_ignore_ascii_case(b"set") {
                out.set(3)
            } else {
                out.array(3)
            }
            for number in 0..3 {
                out.integer(number);
            }
        }
        b"map" => {
            out.map(3);
            for number in 0..3 {
                out.integer(number);
                out.boolean(number == 1);
            }
        }
        b"attrib" => {
            if out.protocol == Protocol::Resp3 {
                out.raw(b"|1\r\n$14\r\nkey-popularity\r\n*2\r\n$7\r\nkey:123\r\n:90\r\n");
            }
            out.bulk(b"Some real reply following the attribute");
        }
        b"push" if out.protocol == Protocol::Resp3 => {
            out.push(2);
            out.bulk(b"server-cpu-usage");
            out.integer(42);
        }
        b"push" => return state.refuse("ERR RESP2 is not supported by this command"),
        b"true" => out.boolean(true),
        b"false" => out.boolean(false),
        b"verbatim" => out.verbatim("txt", b"This is a verbatim\nstring"),
        b"bignum" if out.protocol == Protocol::Resp3 => out.raw(b"(1234567999999999999999999999999999999\r\n"),
        b"bignum" => out.bulk(b"1234567999999999999999999999999999999"),
        _ => {
            return state.refuse(
                "ERR Wrong protocol type name. Please use one of the following: \
                 string|integer|double|null|array|set|map|attrib|push|verbatim|true|false",
            );
        }
    }
    Flow::Continue
}

/// Executes data commands in a slot group and returns their replies.
fn call(server: &Server, state: &mut SessionState, group: usize, requests: &[Vec<Vec<u8>>]) -> Vec<u8> {
    let args: Vec<&[u8]> = requests.iter().flatten().map(Vec::as_slice).collect();
    let mut at = 0;
    let requests: Vec<Request> = requests
        .iter()
        .map(|request| {
            let arg_range = at..at + request.len();
            at = arg_range.end;
            Request {
                command: ALL.get(&request[0]).and_then(|command| command.called(&args[arg_range.clone()]).ok()),
                args: arg_range,
            }
        })
        .collect();

    let mut out = Encoder::new(Protocol::Resp2);
    let mut plan = aidb_redis::command::Plan::new();
    let mut done = 0;
    while done < requests.len() {
        let ran =
            state.run_internal(server, &mut plan, Requests { list: &requests[done..], args: &args }, group, &mut out);
        state.wrote |= ran.stored;
        done += ran.requests;
    }
    out.bytes().to_vec()
}

fn object(server: &Server, state: &mut SessionState, key: &[u8]) -> Flow {
    let words = |words: &[&[u8]]| words.iter().map(|word| word.to_vec()).collect::<Vec<_>>();
    let group = server.backend.group_of(key);
    let encoding = call(server, state, group, &[words(&[b"object", b"encoding", key])]);
    let payload = call(server, state, group, &[words(&[b"dump", key])]);
    let Some(encoding) = String::from_utf8_lossy(&encoding).lines().nth(1).map(str::to_owned) else {
        return state.refuse("ERR no such key");
    };

    // Exclude the version and the checksum at the end of the payload.
    let length =
        payload.iter().position(|byte| *byte == b'\n').map_or(0, |line| payload.len().saturating_sub(line + 13));
    state.out.simple(&format!(
        "Value at:0x0 refcount:1 encoding:{encoding} serializedlength:{length} lru:0 lru_seconds_idle:0"
    ));
    Flow::Continue
}

fn populate(server: &Server, state: &mut SessionState, count: &[u8], options: &[&[u8]]) -> Flow {
    let number = |text: &[u8]| integer(text).and_then(|number| usize::try_from(number).ok());
    let size = options.get(1).map_or(Some(0), |size| number(size));
    let (Some(count), Some(size)) = (number(count), size) else {
        return state.refuse("ERR value is out of range, must be positive");
    };
    let prefix = options.first().copied().unwrap_or(b"key");
    for first in (0..count).step_by(POPULATE_BATCH_KEYS) {
        let set = |number: usize| {
            let mut value = format!("value:{number}").into_bytes();
            value.resize(if size == 0 { value.len() } else { size }, 0);
            let key = [prefix, format!(":{number}").as_bytes()].concat();
            vec![b"set".to_vec(), key, value, b"nx".to_vec()]
        };
        let requests: Vec<_> = (first..count.min(first + POPULATE_BATCH_KEYS)).map(set).collect();
        call(server, state, 0, &requests);
    }
    state.ok()
}
