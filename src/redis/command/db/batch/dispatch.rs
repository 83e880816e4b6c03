//! Runs one command handler: admits it, settles its memory, counts its changes and logs it.

use super::ctx::Ctx;
use super::overlay::{CommandsRun, Refusal};
use crate::command::registry::{DENYOOM, Spec, WRITE};
use crate::command::{CommandFn, Failure, Outcome};
use crate::resp::Encoder;

/// Runs a command, and logs it if it changed any data. Both batches and scripts run their commands this way.
///
/// # Errors
/// Returns the command's error. Nothing is logged in that case, and the caller must roll the command back.
#[inline(always)]
pub(in crate::command::db) fn run_command(
    ctx: &mut Ctx<'_>,
    run: CommandFn,
    spec: &Spec,
    args: &[&[u8]],
    out: &mut Encoder,
) -> Outcome {
    let writes = spec.has(WRITE);
    let ran = if writes { CommandsRun::Write } else { CommandsRun::OnlyReads };
    ctx.work.ran = ctx.work.ran.max(ran);
    if ctx.work.refusal != Refusal::None
        && writes
        && let Some(failure) = write_rejection(ctx, spec)
    {
        return Err(failure);
    }

    // Both flags may be set by an earlier command, or by the script that calls this one. Clear them to see what
    // this command does.
    let outer_changed = std::mem::replace(&mut ctx.work.changed, false);
    let outer_replaced = std::mem::replace(&mut ctx.work.logged.replaced, false);
    let reply_start = out.len();
    let counted_before = ctx.work.output.tally.changed;

    ctx.work.working_set.begin(spec);
    ctx.tags = spec.tags;
    let result = match run(ctx, args, out) {
        Ok(()) => ctx.settle_memory(out.len().saturating_sub(reply_start)),
        Err(failure) => {
            ctx.note_failure(&failure);
            Err(ctx.work.working_set.explain(spec.name, failure))
        }
    };

    // A change counts once, unless the handler or the commands that it called have reported a number.
    let changed = ctx.work.changed;
    if changed && result.is_ok() && ctx.work.output.tally.changed == counted_before {
        ctx.work.output.tally.changed += 1;
    }

    ctx.work.changed |= outer_changed;
    if result.is_err() {
        ctx.work.logged.replaced = outer_replaced;
    } else if ctx.is_logged() {
        log_if_changed(ctx, changed, spec, args);
        ctx.work.logged.replaced |= outer_replaced;
    }
    result
}

/// Returns the error with which to reject a write command, if any.
#[cold]
fn write_rejection(ctx: &Ctx<'_>, spec: &Spec) -> Option<Failure> {
    let shortage = match ctx.work.refusal {
        // A script that has already written must run to completion.
        Refusal::LacksSpace(_) | Refusal::LacksSpaceForScripts(_) if ctx.is_called && ctx.work.changed => return None,
        Refusal::LacksSpaceForScripts(shortage) if ctx.is_called => shortage,
        Refusal::LacksSpace(shortage) => shortage,
        refusal => return refusal.failure(),
    };
    spec.has(DENYOOM).then(|| shortage.failure())
}

/// Logs a command verbatim if it changed data and did not log a replacement.
fn log_if_changed(ctx: &mut Ctx<'_>, changed: bool, spec: &Spec, args: &[&[u8]]) {
    let logged = &mut ctx.work.logged;
    if changed && !logged.replaced && spec.has(WRITE) {
        logged.push(ctx.db, args);
        logged.replaced = true;
    }
}
