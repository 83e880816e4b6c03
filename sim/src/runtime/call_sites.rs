//! Finds the line of an application that a fault has hit.
//!
//! A fault strikes a worker thread, whose stack does not show the task that is waiting for it, and `#[track_caller]`
//! does not work on an `async fn`. The one run that is traced for a report therefore captures a backtrace whenever a
//! task submits a job, and resolves only those that a fault needs. Other runs do nothing.
//!
//! A blocking program is on the stack of the thread that is hit, unless that is one of the store's own. For that case,
//! the traced run captures a backtrace whenever one of the program's threads waits for another.

use crate::fault::{At, Fault, FaultEvent};
use crate::runtime::scheduler::{Core, Reason, State};
use crate::runtime::watchdog::unwatched;
use crate::runtime::world::World;
use aidb_engine::blocking::JobEvent;
use std::backtrace::Backtrace;
use std::collections::BTreeMap;

/// Recognizes library frames in a build without debug information, where they have no file name.
const LIBRARY_CRATES: [&str; 10] =
    ["aidb", "alloc", "axum", "core", "futures", "hyper", "mio", "socket2", "std", "tokio"];

struct Call {
    node: u8,
    job: usize,
    /// The fiber that is running the job.
    worker: Option<u32>,
    backtrace: Backtrace,
}

/// Where the application is during a traced run.
#[derive(Default)]
pub(crate) struct CallSites {
    /// The storage calls of a service test, oldest first.
    calls: Vec<Call>,
    /// Where the threads of a blocking program are waiting, by fiber.
    waits: BTreeMap<u32, Backtrace>,
}

impl Core {
    fn is_blocking_test(&self) -> bool {
        self.faults.is_application_test && self.names.is_empty()
    }

    /// Records where `fiber` begins to wait, if a fault might need that. Returns whether it did.
    pub(crate) fn track_wait(&mut self, fiber: u32, reason: Reason) -> bool {
        let is_needed = self.is_blocking_test()
            && matches!(reason, Reason::Condvar { .. } | Reason::Join { .. } | Reason::Task)
            && !self.threads[fiber as usize].name.starts_with("aidb-");
        if is_needed {
            self.call_sites.waits.insert(fiber, Backtrace::force_capture());
        }
        is_needed
    }

    /// Returns the text to append to the description of a fault that has just fired on `node`.
    pub(crate) fn locate(&self, event: &FaultEvent, node: u8) -> String {
        if !self.is_blocking_test() {
            return self.call_sites.locate_in_service(event, node, self.current);
        }
        let hits_a_call = matches!(
            (event.at, event.fault),
            (At::Io(_) | At::Op(_) | At::Frame { to: 0, .. }, _) | (_, Fault::Crash { .. })
        );
        if !hits_a_call {
            return String::new();
        }

        let mut sites = Vec::from_iter(describe(&Backtrace::force_capture()));
        if sites.is_empty() {
            for (fiber, backtrace) in &self.call_sites.waits {
                let thread = &self.threads[*fiber as usize];
                if thread.node == node && thread.state != State::Ended {
                    sites.extend(describe(backtrace).filter(|site| !sites.contains(site)));
                }
            }
        }
        if sites.is_empty() { String::new() } else { format!(", during {}", sites.join(" and ")) }
    }
}

impl World {
    pub(crate) fn track_job(&self, node: u8, event: JobEvent) {
        let mut core = self.core.borrow_mut();
        if !core.trace.recording || core.names.is_empty() {
            return;
        }

        let calls = &mut core.call_sites.calls;
        match event {
            JobEvent::Submitted(job) => {
                calls.push(Call { node, job, worker: None, backtrace: Backtrace::force_capture() });
            }
            JobEvent::Started(job) => {
                if let Some(call) = calls.iter_mut().rfind(|call| call.job == job) {
                    call.worker = self.running();
                }
            }
            JobEvent::Finished => {
                for call in calls.iter_mut().filter(|call| call.worker == self.running()) {
                    call.worker = None;
                }
            }
        }
    }
}

impl CallSites {
    pub(crate) fn end_wait(&mut self, fiber: u32) {
        self.waits.remove(&fiber);
    }

    /// Like [`Core::locate`], for a fault that fired on `fiber`.
    fn locate_in_service(&self, event: &FaultEvent, node: u8, fiber: Option<u32>) -> String {
        let victim = match (event.at, event.fault) {
            (At::Frame { from, .. }, Fault::Crash { .. } | Fault::Outage { .. } | Fault::Pause { .. }) => from,
            _ => node,
        };
        let mut calls = self.calls.iter().filter(|call| call.node == victim);

        // Concurrent writes share a sync, so one fault can hit several calls.
        let mut sites = Vec::new();
        for call in calls.clone().filter(|call| call.worker.is_some() && call.worker == fiber) {
            sites.extend(describe(&call.backtrace).filter(|site| !sites.contains(site)));
        }
        if !sites.is_empty() {
            return format!(", during {}", sites.join(" and "));
        }
        let latest = calls.next_back().and_then(|call| describe(&call.backtrace));
        latest.map(|site| format!("; the latest storage call was {site}")).unwrap_or_default()
    }
}

/// Returns a suffix for a message that names the application's current call. Only the traced run takes the time.
#[cfg_attr(not(feature = "turmoil"), allow(dead_code, reason = "only services need it"))]
pub(crate) fn here(core: &Core) -> String {
    let site = if core.trace.recording { describe(&Backtrace::force_capture()) } else { None };
    site.map(|site| format!(": {site}")).unwrap_or_default()
}

/// Returns whether Cargo or rustup downloaded this source file.
pub(crate) fn is_dependency(file: &str) -> bool {
    let parts = || file.split(['/', '\\']);
    parts().zip(parts().skip(1)).any(|pair| {
        matches!(pair, ("registry" | "rustlib", "src") | ("git", "checkouts") | ("", "rustc") | ("vendor", _))
    })
}

/// Names the application's innermost frame and the function that it called, as in "`put` at src/main.rs:22".
fn describe(backtrace: &Backtrace) -> Option<String> {
    describe_text(&unwatched(|| backtrace.to_string()))
}

struct Frame<'a> {
    /// The path of the function, without generic arguments.
    function: String,
    /// The file and line, or nothing without debug information.
    location: &'a str,
}

fn describe_text(backtrace: &str) -> Option<String> {
    let backtrace = backtrace.replace('\\', "/");
    let mut frames: Vec<Frame<'_>> = Vec::new();
    for line in backtrace.lines().map(str::trim) {
        match (line.strip_prefix("at "), frames.last_mut()) {
            (Some(location), Some(frame)) => frame.location = without_column(location),
            _ => {
                let function = without_generics(line.split_once(": ").map_or(line, |parts| parts.1));
                frames.push(Frame { function, location: "" });
            }
        }
    }

    // With line tables only, functions lack their crate's name, so recognize our own by their directories.
    let root_of = |file: &str| frames.iter().find_map(|frame| Some(frame.location.split_once(file)?.0));
    let simulator = concat!(env!("CARGO_MANIFEST_DIR"), "/src/").replace('\\', "/");
    let library = root_of("sim/src/runtime/fiber.rs").map(|repository| format!("{repository}src/"));
    let roots =
        [Some(simulator.as_str()), library.as_deref(), root_of("runtime/fiber.rs"), root_of("blocking/queue.rs")];
    let is_ours = |frame: &Frame<'_>| roots.iter().flatten().any(|root| frame.location.starts_with(root));

    // The frames beyond the fiber's entry point belong to the test function.
    let on_fiber = frames.iter().enumerate().take_while(|(_, frame)| !frame.is_entry_point());
    let candidates = on_fiber.filter(|(_, frame)| !frame.is_library() && !is_ours(frame));
    // If only some crates have debug information, the application is among them.
    let (index, _) = candidates.min_by_key(|(_, frame)| frame.location.is_empty())?;
    let is_plumbing = |name: &str| name.starts_with("poll") || name.starts_with("call");
    let callee =
        frames[..index].iter().rev().find(|frame| frame.name().map_or(is_ours(frame), |name| !is_plumbing(name)));
    let callee = callee.and_then(Frame::name).map_or("a call".to_owned(), |name| format!("`{name}`"));
    Some(match frames[index].location {
        "" => format!("{callee} in `{}` (line numbers need debug info)", frames[index].name()?),
        location => format!("{callee} at {}", location.trim_start_matches("./")),
    })
}

/// Turns `<a::Map<K>>::put::<&str>` into `<a::Map>::put`, because the arguments can name any crate.
fn without_generics(function: &str) -> String {
    let mut path = String::new();
    let mut depth = 0;
    for c in function.replace("->", "").chars() {
        let follows_name = || path.ends_with(|last: char| last.is_alphanumeric() || matches!(last, '_' | ':' | '}'));
        match c {
            '<' if depth > 0 || follows_name() => {
                depth += 1;
                path.truncate(path.trim_end_matches(':').len());
            }
            '>' if depth > 0 => depth -= 1,
            _ if depth == 0 => path.push(c),
            _ => {}
        }
    }
    path
}

fn is_identifier(text: &str) -> bool {
    text.chars().all(|c| c.is_alphanumeric() || c == '_')
}

fn without_column(location: &str) -> &str {
    let shorter = location.rsplit_once(':').map_or(location, |parts| parts.0);
    if shorter.contains(".rs:") { shorter } else { location }
}

impl Frame<'_> {
    fn is_entry_point(&self) -> bool {
        [&self.function, self.location].iter().any(|text| text.contains("corosensei") || text.contains("turmoil"))
    }

    /// Returns the function's crate. For a method, that is the crate of its type, or of its trait if the type is built in.
    fn krate(&self) -> Option<&str> {
        fn crate_of(path: &str) -> Option<&str> {
            let name = path.trim_start_matches("dyn ").split_once("::")?.0;
            is_identifier(name).then_some(name)
        }

        let Some(method) = self.function.strip_prefix('<') else { return crate_of(&self.function) };
        method.split_once(">::")?.0.split(" as ").find_map(crate_of)
    }

    fn is_library(&self) -> bool {
        match (self.location, self.krate()) {
            ("", None) => true,
            ("", Some(krate)) => LIBRARY_CRATES.contains(&krate.split('_').next().unwrap_or(krate)),
            (location, _) => is_dependency(location) || !location.contains(".rs:"),
        }
    }

    /// Returns the function's name without its path and closures.
    fn name(&self) -> Option<&str> {
        let last = self.function.rsplit("::").find(|part| !part.starts_with('{'))?;
        (is_identifier(last) && self.function.contains("::")).then_some(last)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_innermost_application_frame_is_named() {
        let library = "
            0: aidb_engine::blocking::queue::JobQueue<E>::push
                 at /aidb/src/engine/blocking/queue.rs:170:18
            1: aidb_engine::async_db::map::AsyncMap<K,V,C,E>::put::{{closure}}
                 at /aidb/src/engine/async_db/map.rs:46:79
            2: <tokio::time::timeout::Timeout<T> as core::future::future::Future>::poll
                 at /home/ada/.cargo/registry/src/index/tokio-1.54.1/src/time/timeout.rs:202:42";
        let with = |rest| describe_text(&format!("{library}\n{rest}"));
        assert_eq!(with("3: shop::sell::{{closure}}\nat ./src/main.rs:22:45").unwrap(), "`put` at src/main.rs:22");
        assert_eq!(with("3: {async_fn#0}\nat C:\\shop\\main.rs:22").unwrap(), "`put` at C:/shop/main.rs:22");
        assert_eq!(with("3: shop::sell::{{closure}}").unwrap(), "`put` in `sell` (line numbers need debug info)");
        assert_eq!(with("3: pool::get\n4: shop::sell\nat ./src/main.rs:9:5").unwrap(), "`get` at src/main.rs:9");
        let unnamed = concat!("3: {async_fn#0}\nat ", env!("CARGO_MANIFEST_DIR"), "/src/a.rs:1\n4: f\nat ./b.rs:9");
        assert_eq!(with(unnamed).unwrap(), "a call at b.rs:9");
        let blocking =
            "0: put\nat /aidb/src/engine/lsm/a.rs:1\n1: f\nat ./b.rs:9\n2: g\nat /aidb/sim/src/runtime/fiber.rs:1";
        assert_eq!(describe_text(blocking).unwrap(), "a call at b.rs:9");
        assert_eq!(with("3: turmoil::rt::Rt::tick\n4: shop::test\nat ./src/main.rs:70:5"), None);
    }

    #[test]
    fn types_of_the_application_do_not_make_a_frame_its_own() {
        let backtrace = "
            0: <bool>::then::<shop::Order, shop::main::{closure#0}>
            1: <(shop::Id, u8) as aidb_engine::typed::Key>::encode
            2: <aidb_engine::typed::MapView<u64, fn() -> shop::Order>>::put::<&str, alloc::vec::Vec<u8>>::{closure#0}
            3: <core::pin::Pin<alloc::boxed::Box<shop::main::{closure#0}>> as core::future::future::Future>::poll
            4: <shop::Till<turmoil::net::TcpStream>>::sell::{closure#0}";
        assert_eq!(describe_text(backtrace).unwrap(), "`put` in `sell` (line numbers need debug info)");
    }
}
