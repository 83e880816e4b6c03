//! Runs generated sequences of calls on `aidb_sim::fs`, `net` and `spawn_blocking` and on the originals, without
//! faults.
//!
//! Errors are compared by kind, as far as std has a kind for them.
#![cfg(target_os = "linux")]

use aidb_sim::test_scale::scaled;
use aidb_sim::{FaultConfig, roll};
use arbitrary::{Arbitrary, Unstructured};
use std::fmt::Debug;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use tokio::io::{AsyncReadExt, AsyncSeekExt, AsyncWriteExt};

fn generate<T: for<'a> Arbitrary<'a>>(seed: u64, count: u64) -> Vec<T> {
    let op = |index| {
        let bytes: Vec<u8> = (0..16).map(|at| roll(seed, "op", index * 16 + at) as u8).collect();
        T::arbitrary(&mut Unstructured::new(&bytes)).unwrap()
    };
    (0..count).map(op).collect()
}

fn describe(result: io::Result<impl Debug>) -> String {
    match result.map_err(|error| format!("{:?}", error.kind())) {
        Ok(value) => format!("{value:?}"),
        Err(kind) => kind.replace("Uncategorized", "Other"),
    }
}

/// Runs each sequence with `real`, and with `simulated` on a host, and compares the results call by call.
fn compare<T: for<'a> Arbitrary<'a> + Debug + 'static>(
    sequences: u64,
    real: impl AsyncFn(&[T]) -> Vec<String>,
    simulated: impl AsyncFn(&[T]) -> Vec<String> + Copy + 'static,
) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    for seed in 0..sequences {
        let ops: Rc<[T]> = generate(seed, 60).into();
        let expected = runtime.block_on(real(&ops));
        let found = Rc::new(std::cell::RefCell::new(Vec::new()));
        aidb_sim::test(0..1).quiet().faults(|_| FaultConfig::default()).services(|sim| {
            let (done, mut is_done) = tokio::sync::mpsc::unbounded_channel();
            let (ops, found) = (Rc::clone(&ops), Rc::clone(&found));
            sim.host("host", move |_| {
                let (ops, found) = (Rc::clone(&ops), Rc::clone(&found));
                let done = done.clone();
                async move {
                    aidb_sim::fs::create_dir("root").await?;
                    found.replace(simulated(&ops).await);
                    Ok(done.send(())?)
                }
            });
            sim.allow_panics("host");
            sim.client("user", async move { Ok(is_done.recv().await.ok_or("the host is gone")?) });
        });

        assert_same(seed, &ops, &found.take(), &expected);
    }
}

fn assert_same(seed: u64, ops: &[impl Debug], found: &[String], expected: &[String]) {
    assert_eq!(found.len(), expected.len());
    if let Some(at) = (0..found.len()).find(|at| found[*at] != expected[*at]) {
        panic!("sequence {seed}: {} instead of {} from the last of {:?}", found[at], expected[at], &ops[..=at]);
    }
}

/// A path below the root, with many ways to spell and misspell the same few names.
#[derive(Clone, Copy, Arbitrary)]
struct Name(u8);

impl Name {
    fn text(self) -> &'static str {
        const PLAIN: [&str; 7] = ["a", "b", "c", "a/a", "a/b", "b/a", "a/a/a"];
        const ODD: [&str; 7] = ["a/", "b/", "./c", "a//b", "a/../b", "b/../a/a", "c/"];
        let names = if self.0 < 200 { PLAIN } else { ODD };
        names[usize::from(self.0) % names.len()]
    }

    fn below(self, root: &Path) -> PathBuf {
        root.join(self.text())
    }
}

impl Debug for Name {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.text())
    }
}

#[derive(Debug, Arbitrary)]
enum FileOp {
    Write(Name, u8),
    Read(Name),
    Copy(Name, Name),
    Rename(Name, Name),
    Link(Name, Name),
    Remove(Name),
    CreateDir(Name),
    CreateDirAll(Name),
    RemoveDir(Name),
    RemoveDirAll(Name),
    Metadata(Name),
    List(Name),
    Open { slot: bool, name: Name, flags: u8 },
    OnHandle(bool, HandleOp),
    OnFirstHandle(HandleOp),
}

#[derive(Debug, Arbitrary)]
enum HandleOp {
    Write(u8),
    Read(u8),
    SeekStart(u8),
    SeekBack(u8),
    SetLen(u8),
    Sync,
    Metadata,
}

/// Defines a function that executes file operations with one module, waiting for each call with the given suffix.
macro_rules! file_executor {
    ($name:ident, $module:path, [$($async:tt)*], [$($wait:tt)*]) => {
        $($async)* fn $name(root: &Path, ops: &[FileOp]) -> Vec<String> {
            use $module as fs;
            let mut handles: [Option<(fs::File, bool)>; 2] = [None, None];
            let mut results = Vec::new();
            for (number, op) in (0u8..).zip(ops) {
                let data = |length: u8| vec![number; usize::from(length % 8)];
                results.push(match op {
                    FileOp::Write(name, length) => describe(fs::write(name.below(root), data(*length))$($wait)*),
                    FileOp::Read(name) => describe(fs::read(name.below(root))$($wait)*),
                    FileOp::Copy(from, to) => describe(fs::copy(from.below(root), to.below(root))$($wait)*),
                    // Two errors may apply, and POSIX does not say which one wins.
                    FileOp::Rename(from, to) if to.text().ends_with('/') && from.text().contains('/') => String::new(),
                    FileOp::Rename(from, to) => describe(fs::rename(from.below(root), to.below(root))$($wait)*),
                    FileOp::Link(from, to) => describe(fs::hard_link(from.below(root), to.below(root))$($wait)*),
                    FileOp::Remove(name) => describe(fs::remove_file(name.below(root))$($wait)*),
                    FileOp::CreateDir(name) => describe(fs::create_dir(name.below(root))$($wait)*),
                    FileOp::CreateDirAll(name) => describe(fs::create_dir_all(name.below(root))$($wait)*),
                    FileOp::RemoveDir(name) => describe(fs::remove_dir(name.below(root))$($wait)*),
                    FileOp::RemoveDirAll(name) => describe(fs::remove_dir_all(name.below(root))$($wait)*),
                    FileOp::Metadata(name) => {
                        describe(fs::metadata(name.below(root))$($wait)*.map(|it| it.is_file().then(|| it.len())))
                    }
                    FileOp::List(name) => describe(match fs::read_dir(name.below(root))$($wait)* {
                        Ok(mut entries) => {
                            let mut names = std::collections::BTreeSet::new();
                            while let Some(entry) = entries.next_entry()$($wait)*.unwrap() {
                                names.insert((entry.file_name(), entry.file_type()$($wait)*.unwrap().is_dir()));
                            }
                            Ok(names)
                        }
                        Err(error) => Err(error),
                    }),
                    FileOp::Open { slot, name, flags } => {
                        let bit = |mask: u8| flags & mask == mask;
                        let mut options = fs::File::options();
                        options.read(!bit(0x81)).write(bit(2)).append(bit(0x0c)).truncate(bit(0x14));
                        options.create(bit(0x22)).create_new(bit(0x62));
                        describe(match options.open(name.below(root))$($wait)* {
                            Ok(file) => {
                                let is_dir = file.metadata()$($wait)*.unwrap().is_dir();
                                handles[usize::from(*slot)] = Some((file, is_dir));
                                Ok(is_dir)
                            }
                            Err(error) => Err(error),
                        })
                    }
                    FileOp::OnHandle(_, handle_op) | FileOp::OnFirstHandle(handle_op) => {
                        match (&mut handles[usize::from(matches!(op, FileOp::OnHandle(true, _)))], handle_op) {
                            // The position in a directory depends on the file system.
                            (None, _) | (Some((_, true)), HandleOp::SeekStart(_) | HandleOp::SeekBack(_)) => {
                                String::new()
                            }
                            (Some((file, _)), HandleOp::Write(length)) => {
                                describe(file.write(&data(*length))$($wait)*) + &describe(file.flush()$($wait)*)
                            }
                            (Some((file, _)), HandleOp::Read(length)) => {
                                let mut buffer = vec![0; 1 + usize::from(length % 8)];
                                describe(file.read(&mut buffer)$($wait)*.map(|count| buffer[..count].to_vec()))
                            }
                            (Some((file, _)), HandleOp::SeekStart(offset)) => {
                                describe(file.seek(SeekFrom::Start((offset % 12).into()))$($wait)*)
                            }
                            (Some((file, _)), HandleOp::SeekBack(offset)) => {
                                let from = if *offset < 128 { SeekFrom::Current } else { SeekFrom::End };
                                describe(file.seek(from(-i64::from(offset % 4)))$($wait)*)
                            }
                            (Some((file, _)), HandleOp::SetLen(length)) => {
                                describe(file.set_len((length % 12).into())$($wait)*)
                            }
                            (Some((file, _)), HandleOp::Sync) => describe(file.sync_all()$($wait)*),
                            (Some((file, _)), HandleOp::Metadata) => {
                                describe(file.metadata()$($wait)*.map(|it| it.is_file().then(|| it.len())))
                            }
                        }
                    }
                });
            }
            results
        }
    };
}

/// Gives the blocking directory listings the method of the async ones.
trait NextEntry<T>: Iterator<Item = io::Result<T>> {
    fn next_entry(&mut self) -> io::Result<Option<T>> {
        self.next().transpose()
    }
}

impl<T, I: Iterator<Item = io::Result<T>>> NextEntry<T> for I {}

file_executor!(with_std, std::fs, [], []);
file_executor!(with_blocking, aidb_sim::fs::blocking, [], []);
file_executor!(with_tokio, tokio::fs, [async], [.await]);
file_executor!(with_async, aidb_sim::fs, [async], [.await]);

#[test]
fn blocking_files_match_std() {
    for seed in 0..scaled(300, 2000) {
        let ops: Rc<[FileOp]> = generate(seed, 60).into();
        let expected = with_std(tempfile::tempdir().unwrap().path(), &ops);
        let outcome = aidb_sim::run(&aidb_sim::WorldConfig::calm(0), |harness| {
            harness.run_process(move |_| {
                aidb_sim::fs::blocking::create_dir("root").unwrap();
                assert_same(seed, &ops, &with_blocking("root".as_ref(), &ops), &expected);
            });
        });
        assert_eq!(outcome.violation, None);
    }
}

#[test]
fn async_files_match_tokio() {
    compare(
        scaled(30, 200),
        async |ops: &[FileOp]| with_tokio(tempfile::tempdir().unwrap().path(), ops).await,
        async |ops: &[FileOp]| with_async("root".as_ref(), ops).await,
    );
}

/// An operation on one end of a connection. Those that would block, or race with a reset, are skipped.
#[derive(Debug, Arbitrary)]
enum SocketOp {
    Write(bool, u8),
    WriteMuch(bool),
    Read(bool, u8),
    ReadAll(bool),
    Peek(bool),
    Shutdown(bool),
    /// Drops one end once it has read everything, and replaces the connection after the other has noticed.
    Reconnect(bool),
    BindAgain,
}

macro_rules! socket_executor {
    ($name:ident, $module:path) => {
        async fn $name(ops: &[SocketOp]) -> Vec<String> {
            use $module as net;
            let listener = net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            let connect = async || {
                let client = net::TcpStream::connect(address).await.unwrap();
                let (server, peer) = listener.accept().await.unwrap();
                assert_eq!((client.local_addr().unwrap(), client.peer_addr().unwrap()), (peer, address));
                [client, server]
            };

            let mut ends = connect().await;
            let mut unread = [0; 2];
            let mut is_shut = [false; 2];
            let mut results = Vec::new();
            for (number, op) in (0u8..).zip(ops) {
                let (SocketOp::Write(end, _)
                | SocketOp::WriteMuch(end)
                | SocketOp::Read(end, _)
                | SocketOp::ReadAll(end)
                | SocketOp::Peek(end)
                | SocketOp::Shutdown(end)
                | SocketOp::Reconnect(end)) = *op
                else {
                    results.push(describe(net::TcpListener::bind(address).await.map(drop)));
                    continue;
                };
                let (own, peer) = (usize::from(end), usize::from(!end));
                let can_read = unread[own] > 0 || is_shut[peer];

                results.push(match *op {
                    SocketOp::Write(..) | SocketOp::WriteMuch(_) if unread[peer] < 4000 => {
                        let length = if let SocketOp::Write(_, length) = op { usize::from(length % 8) } else { 3000 };
                        let written = ends[own].write_all(&vec![number; length]).await;
                        unread[peer] += if written.is_ok() { length } else { 0 };
                        describe(written)
                    }
                    SocketOp::Read(_, length) if unread[own] > 0 => {
                        let mut buffer = vec![0; unread[own].min(length.into())];
                        unread[own] -= buffer.len();
                        describe(ends[own].read_exact(&mut buffer).await.map(|_| buffer))
                    }
                    SocketOp::Read(..) if can_read => describe(ends[own].read(&mut [0; 4]).await),
                    SocketOp::ReadAll(_) if is_shut[peer] => {
                        let mut buffer = Vec::new();
                        unread[own] = 0;
                        describe(ends[own].read_to_end(&mut buffer).await.map(|_| buffer))
                    }
                    SocketOp::Peek(_) if can_read => {
                        let mut byte = [0];
                        describe(ends[own].peek(&mut byte).await.map(|count| (count, byte)))
                    }
                    SocketOp::Shutdown(_) if !is_shut[peer] || !is_shut[own] => {
                        is_shut[own] = true;
                        describe(ends[own].shutdown().await)
                    }
                    SocketOp::Reconnect(_) => {
                        ends[own].read_exact(&mut vec![0; unread[own]]).await.unwrap();
                        let [first, second] = std::mem::replace(&mut ends, connect().await);
                        let (closed, mut open) = if end { (second, first) } else { (first, second) };
                        drop(closed);
                        (unread, is_shut) = ([0; 2], [false; 2]);
                        let mut buffer = Vec::new();
                        describe(open.read_to_end(&mut buffer).await.map(|_| buffer))
                    }
                    _ => String::new(),
                });
            }
            results
        }
    };
}

socket_executor!(with_tokio_sockets, tokio::net);
socket_executor!(with_simulated_sockets, aidb_sim::net);

#[test]
fn sockets_match_tokio() {
    compare(scaled(30, 200), with_tokio_sockets, with_simulated_sockets);
}

#[derive(Clone, Copy, Debug, Arbitrary)]
struct JobOp {
    panics: bool,
    /// The job waits for a message from its task, which then does this to the handle.
    meanwhile: Meanwhile,
}

#[derive(Clone, Copy, Debug, Arbitrary)]
enum Meanwhile {
    Nothing,
    Abort,
    Detach,
}

macro_rules! job_executor {
    ($name:ident, $spawn:path, $wait:expr) => {
        async fn $name(ops: &[JobOp]) -> Vec<String> {
            let mut results = Vec::new();
            for (number, &JobOp { panics, meanwhile }) in ops.iter().enumerate() {
                let (started, has_started) = tokio::sync::oneshot::channel();
                let (resume, is_resumed) = tokio::sync::oneshot::channel();
                let (ended, has_ended) = tokio::sync::oneshot::channel();
                let handle = $spawn(move || {
                    started.send(()).unwrap();
                    $wait(is_resumed).unwrap();
                    if panics {
                        std::panic::resume_unwind(Box::new(format!("job {number}")));
                    }
                    ended.send(()).map(|()| number)
                });

                has_started.await.unwrap();
                let mut result = format!("finished early: {}", handle.is_finished());
                let handle = match meanwhile {
                    Meanwhile::Nothing => Some(handle),
                    // The result after an abort is a documented difference.
                    Meanwhile::Abort => {
                        handle.abort();
                        None
                    }
                    Meanwhile::Detach => {
                        drop(handle);
                        None
                    }
                };
                resume.send(()).unwrap();
                result += &format!(", ran to its end: {}", has_ended.await.is_ok());
                if let Some(handle) = handle {
                    let panic = |error: tokio::task::JoinError| error.try_into_panic().ok()?.downcast::<String>().ok();
                    result += &format!(", {:?}", handle.await.map_err(panic));
                }
                results.push(result);
            }
            results
        }
    };
}

job_executor!(with_tokio_jobs, tokio::task::spawn_blocking, tokio::sync::oneshot::Receiver::blocking_recv);
job_executor!(with_simulated_jobs, aidb_sim::spawn_blocking, aidb_sim::block_on);

#[test]
#[cfg(not(tokio_unstable))]
fn jobs_match_tokio() {
    compare(1, with_tokio_jobs, with_simulated_jobs);
}
