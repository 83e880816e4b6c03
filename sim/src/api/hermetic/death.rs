//! Saves the faults and trace of a run that hangs, aborts or exits, so that it shrinks like any other failure.
//!
//! The signal handler may interrupt the allocator, so it only writes borrowed data through a buffer that already exists.
#![expect(unsafe_code, reason = "installs signal handlers")]

use super::child::{Ending, Reply};
use super::sandbox;
use crate::api::services::state;
use crate::api::supervisor::Mailbox;
use crate::runtime::world;
use crate::{FaultEvent, Outcome, Switch, TraceEvent, Violation};
use libc::c_int;
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::cell::Cell;
use std::fs::File;
use std::io::{BufWriter, Write};

/// The signals with which a hung run is stopped.
pub(super) const SPINNING: c_int = libc::SIGVTALRM;
pub(super) const BLOCKED: c_int = libc::SIGALRM;
const FATAL: [c_int; 5] = [libc::SIGABRT, libc::SIGBUS, libc::SIGFPE, libc::SIGILL, libc::SIGSEGV];

/// The handler has its own stack, because the run's may have overflowed.
const HANDLER_STACK_BYTES: usize = 256 << 10;

thread_local! {
    /// Set only on the thread of a forked run.
    static MAILBOX: Cell<Option<&'static mut BufWriter<File>>> = const { Cell::new(None) };
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) enum Cause {
    Signal(c_int),
    Exit(c_int),
    JobWaits,
    /// A destructor has panicked during a simulated crash.
    Destructor,
    /// The world already has a violation.
    Violation,
}

/// The state of a run at its death.
#[derive(Serialize, Deserialize)]
pub(super) struct Remains<'a> {
    cause: Cause,
    /// Whether a simulated crash was unwinding its threads.
    pub(super) is_in_crash: bool,
    culprit: Cow<'a, str>,
    earlier: Option<Cow<'a, Violation>>,
    disk_ops: u64,
    fired: Cow<'a, [FaultEvent]>,
    switches: Cow<'a, [Switch]>,
    trace: Cow<'a, [TraceEvent]>,
}

/// Arranges for the death of the calling thread's run to be reported to `mailbox`.
pub(super) fn prepare(mailbox: &Mailbox) {
    let file = mailbox.0.try_clone().expect("out of file descriptors");
    MAILBOX.set(Some(Box::leak(Box::new(BufWriter::new(file)))));
    world::ON_PANIC_IN_CRASH.get_or_init(|| || report(Cause::Destructor));

    let stack = Box::leak(Box::<[u8]>::new_uninit_slice(HANDLER_STACK_BYTES));
    let stack = libc::stack_t { ss_sp: stack.as_mut_ptr().cast(), ss_flags: 0, ss_size: stack.len() };
    // SAFETY: the stack is never freed, a zeroed `sigaction` is valid, and the handler has the expected signature.
    unsafe {
        libc::sigaltstack(&raw const stack, std::ptr::null_mut());
        let mut action: libc::sigaction = std::mem::zeroed();
        action.sa_sigaction = on_signal as extern "C" fn(c_int) as usize;
        action.sa_flags = libc::SA_ONSTACK;
        libc::sigfillset(&raw mut action.sa_mask);
        for signal in FATAL.into_iter().chain([SPINNING, BLOCKED]) {
            libc::sigaction(signal, &raw const action, std::ptr::null_mut());
        }
    }
}

extern "C" fn on_signal(signal: c_int) {
    if signal != SPINNING || !state::is_changing() {
        report(Cause::Signal(signal));
    }

    // A hung run gets the signal again later.
    if FATAL.contains(&signal) {
        // SAFETY: both calls are async-signal-safe.
        unsafe {
            libc::signal(signal, libc::SIG_DFL);
            libc::raise(signal);
        }
    }
}

/// Saves the run and ends the process. Returns if this is not a forked run, or if the world is in the middle of a change.
pub(super) fn report(cause: Cause) {
    let Some(mailbox) = MAILBOX.take() else { return };
    let world = world::current();
    let borrowed = world.as_ref().map(|world| Ok((world.core.try_borrow()?, world.violation.try_borrow()?)));
    let Ok::<_, std::cell::BorrowError>(borrowed) = borrowed.transpose() else { return MAILBOX.set(Some(mailbox)) };

    let core = borrowed.as_ref().map(|(core, _)| &**core);
    let remains = Remains {
        cause,
        is_in_crash: world.as_ref().is_some_and(|world| world.killing()),
        culprit: core.map_or("the setup closure", sandbox::culprit).into(),
        earlier: borrowed.as_ref().and_then(|(_, violation)| violation.as_ref()).map(Cow::Borrowed),
        disk_ops: core.map_or(0, |core| core.faults.ops),
        fired: core.map(|core| Cow::from(&core.faults.fired)).unwrap_or_default(),
        switches: core.map(|core| Cow::from(&core.switches)).unwrap_or_default(),
        trace: core.map(|core| Cow::from(&core.trace.events)).unwrap_or_default(),
    };

    // Inside the sandbox, writing to the mailbox would be an escape.
    sandbox::abandon();
    let _ = serde_json::to_writer(&mut *mailbox, &Reply::new(Ending::Died(remains)));
    let _ = mailbox.flush();
    // SAFETY: the call is async-signal-safe.
    unsafe { libc::_exit(0) }
}

impl Remains<'_> {
    pub(super) fn has_hung(&self) -> bool {
        matches!(self.cause, Cause::Signal(SPINNING | BLOCKED) | Cause::JobWaits)
    }

    fn describe(&self) -> Option<String> {
        let what = match self.cause {
            Cause::Signal(SPINNING) => {
                "spins, so simulated time cannot advance\n  Look for a loop that never waits, such as a select! on a \
                 closed channel. If the work is merely slow, raise `hang_timeout`."
            }
            Cause::Signal(BLOCKED) => {
                "is blocked outside the simulation\n  Look for a std lock that is held across an await or a storage \
                 call, or for a blocking wait on a channel. In spawn_blocking, use aidb_sim::block_on."
            }
            Cause::JobWaits => {
                "is blocked in a spawn_blocking job, on a channel or lock that the simulator cannot suspend\n  This need \
                 not be a bug. Replace `blocking_recv()` with `aidb_sim::block_on(receiver.recv())`, and likewise \
                 `blocking_send`, `blocking_lock`, `Handle::block_on` and std's channels and locks."
            }
            Cause::Signal(libc::SIGABRT) => "aborted the process",
            Cause::Signal(libc::SIGSEGV) => "overflowed its stack or used a bad pointer",
            Cause::Signal(signal) => &format!("was killed by signal {signal}"),
            Cause::Exit(code) => &format!("called process::exit({code})\n  Return from its main function instead."),
            Cause::Destructor => "panicked in a destructor while it was killed",
            Cause::Violation => return None,
        };
        Some(format!("{} {what}", self.culprit))
    }

    /// The outcome has no hash, because that would depend on when a spinning run was stopped.
    pub(super) fn into_outcome(self) -> Outcome {
        let kind = if self.has_hung() { Violation::HANGS } else { Violation::DIES };
        let violation = match (self.describe(), self.earlier.map(Cow::into_owned)) {
            (Some(message), None) => Some(Violation { kind: kind.to_owned(), message }),
            (Some(then), Some(first)) => {
                Some(Violation { message: format!("{}\n  Then {then}", first.message), ..first })
            }
            (None, first) => first,
        };
        Outcome {
            violation,
            disk_ops: self.disk_ops,
            fired: self.fired.into_owned(),
            switches: self.switches.into_owned(),
            trace: self.trace.into_owned(),
            ..Outcome::default()
        }
    }
}
