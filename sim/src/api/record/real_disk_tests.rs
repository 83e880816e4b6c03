//! Cuts the power under real file systems, to check the model and the server against them.
//!
//! A file system in an image file is shut down without flushing its journal, as xfstests does, and mounted again. That
//! loses whatever had not been sent to the device. The device itself never loses or reorders a write.
#![expect(unsafe_code, reason = "makes system calls that std does not wrap")]

use super::process::os_result;
use super::recording::{Playback, Recording};
use super::tracer::trace;
use super::tree::{Contents, Tree};
use super::{Fallible, FileSystem};
use crate::api::supervisor::{SupervisedCall, SupervisorUse};
use crate::api::test::test_name;
use crate::base::chooser::Salted;
use crate::runtime::disk::recorded::{DiskStep, LostChange, Residue, SECTOR_BYTES, UnsyncedChange};
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::os::unix::net::UnixStream;
use std::panic::Location;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::channel;
use std::time::Duration;

const FILE_SYSTEMS: [&str; 3] = ["ext4", "xfs", "btrfs"];
const WORKLOADS: u64 = 300;
const SERVER_ROUNDS: u64 = 10;

fn run(command: &mut Command) {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    assert!(output.status.success(), "{command:?}: {output:?}");
}

/// A mounted file system of our own.
struct Image {
    scratch: tempfile::TempDir,
    top: PathBuf,
}

impl Image {
    fn new(file_system: &str) -> Image {
        let scratch = tempfile::tempdir().unwrap();
        let image = Image { top: scratch.path().join("mount"), scratch };
        fs::create_dir(&image.top).unwrap();
        File::create(image.file()).unwrap().set_len(1 << 30).unwrap();
        run(Command::new(format!("mkfs.{file_system}")).arg(image.file()));
        image.mount();
        image
    }

    fn file(&self) -> PathBuf {
        self.scratch.path().join("image")
    }

    fn mount(&self) {
        run(Command::new("mount").args(["-o", "loop"]).args([&self.file(), &self.top]));
    }

    fn cut_power(&self) {
        const FS_IOC_SHUTDOWN: u64 = 0x8004_587d;
        const NO_LOG_FLUSH: u32 = 2;
        let top = File::open(&self.top).unwrap();
        assert_ne!(top.metadata().unwrap().dev(), self.scratch.path().metadata().unwrap().dev(), "it is not mounted");
        // SAFETY: the request reads one `u32`.
        os_result(unsafe { libc::syscall(libc::SYS_ioctl, top.as_raw_fd(), FS_IOC_SHUTDOWN, &NO_LOG_FLUSH) }).unwrap();
    }

    fn restart(&self) {
        run(Command::new("umount").arg(&self.top));
        self.mount();
    }
}

impl Drop for Image {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg(&self.top).status();
    }
}

/// Makes random calls, some of which fail. Each write consists of one byte value, which is higher than all earlier ones.
fn workload(dir: &Path, seed: u64) -> Fallible {
    let mut salted = Salted::new(seed);
    for fill in 1..=2 + salted.below(16) as u8 {
        let [path, other] = [(); 2].map(|()| dir.join(salted.pick(&["a", "a", "b", "sub/c"])));
        let open = |flags| File::options().write(true).custom_flags(flags).open(&path);
        let bytes_max = salted.pick(&[20, 2_000, 20_000]);
        let (data, offset) = (vec![fill; 1 + salted.below(bytes_max) as usize], salted.below(10_000));

        let _ = match salted.below(20) {
            0..=4 => open(libc::O_CREAT | libc::O_APPEND).and_then(|mut file| file.write_all(&data)),
            5 => open(0).and_then(|file| file.write_all_at(&data, offset)),
            6 => open(libc::O_DSYNC).and_then(|file| file.write_all_at(&data, offset)),
            7 => fs::write(&path, data),
            8 => open(0).and_then(|file| file.set_len(offset)),
            9 | 10 => fs::rename(&path, other),
            11 => fs::hard_link(&path, other),
            12 => fs::remove_file(&path),
            13 => open(0).and_then(|file| file.sync_all()),
            14 => open(0).and_then(|file| file.sync_data()),
            15 => File::open(path.parent().expect("it has one")).and_then(|dir| dir.sync_all()),
            // The rest stands for the kernel's own activity, which writes back data and commits the journal.
            16 | 17 => open(0).and_then(|file| write_back(&file, salted.pick(&[0, 4096, 8192]))),
            _ => File::create(dir.with_extension(fill.to_string())).and_then(|file| file.sync_all()),
        };
    }
    Ok(())
}

/// Sends the first `bytes` of a file to the device, or all of them for 0. This guarantees nothing.
fn write_back(file: &File, bytes: i64) -> io::Result<()> {
    let flags = libc::SYNC_FILE_RANGE_WRITE | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    // SAFETY: the call takes no pointers.
    os_result(unsafe { libc::sync_file_range(file.as_raw_fd(), 0, bytes, flags) }).map(drop)
}

/// Returns the sectors of `write` that `found` shows neither it nor a later write in.
fn lost_sectors(write: &UnsyncedChange, fill: u8, found: &[u8]) -> Vec<LostChange> {
    let len = found.len() as u64;
    let is_edge = |at: &u64| at.is_multiple_of(SECTOR_BYTES) || [write.bytes.start, write.old_len, len].contains(at);
    let edges = Vec::from_iter(write.bytes.clone().filter(is_edge).chain([write.bytes.end]));
    let lost = edges.windows(2).filter_map(|edges| {
        let leaves = match found.get(edges[0] as usize..edges[1] as usize) {
            Some(bytes) if bytes.iter().any(|byte| *byte >= fill) => return None,
            Some(_) => Residue::Zeros,
            None => Residue::Nothing,
        };
        Some(LostChange { seq: write.seq, bytes: edges[0]..edges[1], leaves })
    });
    lost.collect()
}

/// Returns lost changes with which the model arrives at `found`, if there are any.
fn explain(recording: &Recording, found: &Tree<'_>) -> Option<Vec<LostChange>> {
    let mut playback = Playback::new(recording);
    let disk = playback.at(*recording.timeline().last()?);
    let (others, writes): (Vec<_>, Vec<_>) = disk.unsynced().into_iter().partition(|change| change.bytes.is_empty());

    (0..1u32 << others.len()).find_map(|subset| {
        let chosen = others.iter().enumerate().filter(|(at, _)| subset >> at & 1 == 1);
        let chosen = Vec::from_iter(chosen.map(|(_, change)| LostChange::whole(change.seq)));
        let names = Tree::after(recording, &disk.after(&chosen));
        if !names.0.keys().eq(found.0.keys()) {
            return None;
        }

        let mut lost = chosen.clone();
        for write in &writes {
            let DiskStep::Write { inode, data, .. } = &recording.steps[LostChange::whole(write.seq).step()] else {
                unreachable!("only writes have bytes")
            };
            let named = names.0.iter().find(|(_, item)| item.id == u64::from(*inode));
            if let Some(Contents::File(bytes)) = named.map(|(path, _)| &found.0[path].contents) {
                lost.extend(lost_sectors(write, recording.data[data.start], bytes));
            }
        }
        lost.sort_by_key(|lost| (lost.seq, lost.bytes.start));
        let is_same = Tree::after(recording, &disk.after(&lost)).first_difference(found).is_none();
        is_same.then_some(lost)
    })
}

/// Lists each file as runs of equal bytes.
fn describe(tree: &Tree<'_>) -> String {
    let files = tree.0.iter().filter_map(|(path, item)| {
        let Contents::File(bytes) = &item.contents else { return None };
        let runs = Vec::from_iter(bytes.chunk_by(u8::eq).map(|run| (run[0], run.len())));
        Some(format!("  {}: {runs:?}\n", path.display()))
    });
    files.collect()
}

/// Returns the states of `file_system` that its models do not allow, and how many the model of ext4 does not.
fn check_models(file_system: &str) -> (String, u64) {
    let image = Image::new(file_system);
    let mut violations = String::new();
    let mut lossy = 0;
    let mut unlike_ext4 = 0;

    for seed in 0..WORKLOADS {
        let dir = image.top.join(seed.to_string());
        fs::create_dir_all(dir.join("sub")).unwrap();
        run(Command::new("sync").arg("--file-system").arg(&dir));
        let posix = trace(&dir, &|| workload(&dir, seed), Duration::MAX).unwrap().unwrap();
        let ext4 = Recording { file_system: FileSystem::Ext4, ..posix.clone() };
        image.cut_power();
        image.restart();

        let found = Tree::read(&dir).unwrap();
        let (lost, is_like_ext4) = (explain(&posix, &found), explain(&ext4, &found).is_some());
        lossy += u64::from(lost.as_ref().is_some_and(|lost| !lost.is_empty()));
        unlike_ext4 += u64::from(!is_like_ext4);
        if lost.is_none() || (file_system == "ext4" && !is_like_ext4) {
            let steps = String::from_iter(posix.program_steps().iter().map(|step| format!("  {step:?}\n")));
            violations += &format!("{file_system} leaves the model in seed {seed}:\n{steps}{}", describe(&found));
        }
    }
    println!("{file_system}: {lossy} of {WORKLOADS} workloads lost changes, {unlike_ext4} of them unlike ext4");
    assert!(lossy > WORKLOADS / 4, "the power losses had too little effect");
    (violations, unlike_ext4)
}

#[test]
#[ignore = "needs root and loop devices"]
fn real_file_systems_stay_within_the_model() {
    let call = SupervisedCall {
        name: &test_name(),
        caller: Location::caller(),
        process: SupervisorUse::Shared,
        warn: &|_| {},
    };
    let results = call.run((), &|(), _| FILE_SYSTEMS.map(check_models)).unwrap();
    let violations = String::from_iter(results.iter().map(|(violations, _)| violations.as_str()));
    assert!(violations.is_empty(), "{violations}");
    assert!(results.iter().any(|(_, unlike_ext4)| *unlike_ext4 > 0), "the wrong model goes unnoticed");
}

/// A server process, which is killed when this is dropped.
struct Server {
    process: Child,
    socket: PathBuf,
}

impl Server {
    fn start(image: &Image, flags: &str) -> Server {
        let socket = image.scratch.path().join("socket");
        let mut command = Command::new(std::env::var_os("AIKV").expect("AIKV names the server"));
        command.args(["--port", "0", "--appendfsync", "always", "--unixsocket"]).arg(&socket);
        command.args(flags.split(' ')).arg("--dir").arg(image.top.join("data")).stdout(Stdio::null());
        let mut server = Server { process: command.spawn().unwrap(), socket };

        while !server.connect().and_then(|mut client| call(&mut client, "PING")).is_ok_and(|reply| reply == "+PONG") {
            assert_eq!(server.process.try_wait().unwrap(), None, "the server does not start");
            std::thread::sleep(Duration::from_millis(10));
        }
        server
    }

    fn connect(&self) -> io::Result<BufReader<UnixStream>> {
        UnixStream::connect(&self.socket).map(BufReader::new)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.process.kill().and_then(|()| self.process.wait());
    }
}

/// Returns the last line of the reply.
fn call(client: &mut BufReader<UnixStream>, command: &str) -> io::Result<String> {
    client.get_mut().write_all(format!("{command}\r\n").as_bytes())?;
    let mut lines = client.lines().map(|line| line.map(|line| (line.starts_with('$') && line != "$-1", line)));
    let last = lines.find(|line| !matches!(line, Ok((true, _))));
    last.ok_or(io::ErrorKind::UnexpectedEof)?.map(|(_, line)| line)
}

fn value_of(key: u64) -> String {
    format!("{key:08}").repeat(Salted::new(key).pick(&[1, 10, 100, 2_500]))
}

/// Has four clients write until the power is cut. Returns the keys that were acknowledged before that.
fn write_until_power_loss(image: &Image, server: Server, round: u64) -> Vec<u64> {
    let (sender, acked) = channel();
    for writer in 0..4 {
        let (mut client, sender) = (server.connect().unwrap(), sender.clone());
        std::thread::spawn(move || {
            for key in (round * 1_000_000 + writer..).step_by(4) {
                let is_acked = call(&mut client, &format!("SET {key} {}", value_of(key))).is_ok_and(|it| it == "+OK");
                if !is_acked || sender.send(key).is_err() {
                    return;
                }
            }
        });
    }
    drop(sender);

    let wanted = 1 + Salted::new(round).below(400) as usize;
    let mut keys = Vec::from_iter(acked.iter().take(wanted));
    assert_eq!(keys.len(), wanted, "the server rejects writes");
    keys.extend(acked.try_iter());
    image.cut_power();
    keys
}

#[test]
#[ignore = "needs root and loop devices"]
fn the_server_keeps_its_writes_on_real_file_systems() {
    let engines = ["--memtable-bytes 1mb", "--engine memory --appendonly yes --auto-aof-rewrite-min-size 1mb"];
    for (file_system, flags) in FILE_SYSTEMS.into_iter().flat_map(|name| engines.map(|flags| (name, flags))) {
        let image = Image::new(file_system);
        let mut acked = Vec::new();
        for round in 0..=SERVER_ROUNDS {
            let server = Server::start(&image, flags);
            let mut client = server.connect().unwrap();
            for key in &acked {
                let value = call(&mut client, &format!("GET {key}")).unwrap();
                assert!(value == value_of(*key), "{file_system} with {flags}: key {key} is lost in round {round}");
            }
            acked.extend(write_until_power_loss(&image, server, round));
            image.restart();
        }
    }
}
