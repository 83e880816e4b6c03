//! Redis 8 idempotent producer options: ignored in commands from a master or log, and rejected from clients.
//!
//! Redis deduplicates entries by remembering each producer's recent requests. Replication delivers the entries
//! regardless, and only the deduplication state is lost. A client would rely on that state, so it gets an error.

use crate::command::db::Ctx;
use crate::command::registry::{DENYOOM, FAST, Keys, STREAM, SYSCMD, WRITE};
use crate::command::{Command, Failure, Outcome};
use crate::resp::Encoder;
use aidb_engine::base::logging;
use std::sync::atomic::{AtomicBool, Ordering};

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    Command::new("xcfgset", no_op, "key [IDMP-DURATION seconds] [IDMP-MAXSIZE count]", Keys::FIRST, WRITE | FAST | SYSCMD)
        .docs(STREAM, "8.6.0", "O(1)", "Has no effect; only a master may send it."),
    Command::new("xidmprecord", no_op, "key producer request id", Keys::FIRST, WRITE | DENYOOM | FAST | SYSCMD)
        .docs(STREAM, "8.6.2", "O(1)", "Has no effect; only a master may send it."),
];

fn no_op(ctx: &mut Ctx<'_>, _: &[&[u8]], out: &mut Encoder) -> Outcome {
    require_replayed(ctx)?;
    out.ok();
    Ok(())
}

/// Parses the `XADD` option `IDMP producer id` or `IDMPAUTO producer`. Returns the remaining arguments, or `None` if
/// `args` starts with neither.
///
/// # Errors
/// Fails if the option came from a client.
pub(super) fn option<'r, 'a>(ctx: &Ctx<'_>, args: &'r [&'a [u8]]) -> Result<Option<&'r [&'a [u8]]>, Failure> {
    let rest = match args {
        [name, _, _, rest @ ..] if name.eq_ignore_ascii_case(b"idmp") => rest,
        [name, _, rest @ ..] if name.eq_ignore_ascii_case(b"idmpauto") => rest,
        _ => return Ok(None),
    };
    require_replayed(ctx).map(|()| Some(rest))
}

fn require_replayed(ctx: &Ctx<'_>) -> Outcome {
    static HAS_WARNED: AtomicBool = AtomicBool::new(false);
    if !ctx.source().is_replayed() {
        return Err(Failure::Text(
            "ERR idempotent producers (IDMP, IDMPAUTO, XCFGSET) are not supported; with an explicit id XADD adds an entry only once",
        ));
    }
    if !HAS_WARNED.swap(true, Ordering::Relaxed) {
        logging::warn!(
            "a stream has idempotent producers: its entries are copied, but this server refuses IDMP from clients"
        );
    }
    Ok(())
}
