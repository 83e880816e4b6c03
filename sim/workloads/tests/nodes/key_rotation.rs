//! A crash while a server is being encrypted, or gets a new key, loses no data and revives no password.
//!
//! The operator follows the manual, repeats a step that was interrupted, and changes the password along with each key.

use crate::server::{Client, serve, write_settings};
use aidb::env::Env;
use aidb::lsm::{DB, Options};
use aidb::{KeyRing, Result};
use aidb_engine::log::format::SegmentHeader;
use aidb_redis::repository::key_rotation::rekey_server_files;
use aidb_sim::story::{healed, process, told};
use aidb_sim::test_scale::sampled;
use aidb_sim::{FaultEvent, Harness, Loss, LossMode};
use std::cell::Cell;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

const FLAGS: &str = "--aclfile /etc/users --appendfsync always --compression none --memtable-bytes 64kb";
/// Ends before the tasks that run once a second.
const LIFETIME: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Part of every key and value.
const MARKER: &str = "bookkeeper";

/// What the operator remembers across crashes.
#[derive(Clone, Default)]
struct Operator {
    /// The number of the current password.
    password: u32,
    /// Whether to choose another password after a crash, instead of repeating the same start.
    is_impatient: bool,
    acknowledged_writes: Rc<Cell<u32>>,
}

impl Operator {
    /// Repeats `session` until no fault interrupts it. Each start checks the passwords and the data.
    fn serve(&mut self, harness: &mut Harness, keys: &str, session: fn(&mut Client) -> Option<()>) {
        let key_flag = if keys.is_empty() { String::new() } else { format!("--key-file /etc/{keys}") };
        while !harness.violated() {
            let flags = format!("{FLAGS} {key_flag} --requirepass word{}", self.password);
            let operator = self.clone();
            let result =
                serve(harness, &flags, LIFETIME, move |client| operator.check(client).and_then(|()| session(client)));
            if result.unwrap().is_some() {
                return;
            }
            self.password += u32::from(self.is_impatient);
        }
    }

    /// Also adds a write, which reaches the backlog.
    fn check(&self, client: &mut Client) -> Option<()> {
        for old in 0..self.password {
            assert!(client.ask(&format!("AUTH word{old}"))?.starts_with("-WRONGPASS"), "password {old} is accepted");
        }
        let login = format!("AUTH word{}", self.password);
        client.order(&login)?;

        let writes = self.acknowledged_writes.get();
        for number in 0..writes {
            assert_eq!(client.order(&format!("GET {MARKER}{number}"))?, MARKER);
            assert_eq!(client.order(&format!("GETRANGE large{number} 70000 -1"))?, MARKER);
        }

        let mut replica = client.connect_again();
        replica.order(&login)?;
        replica.order("PSYNC ? -1")?;
        client.order(&format!("SETRANGE large{writes} 70000 {MARKER}"))?;
        client.order(&format!("SET {MARKER}{writes} {MARKER}"))?;
        self.acknowledged_writes.set(writes + 1);
        Some(())
    }
}

fn key_file(ids: &[u8]) -> String {
    ids.iter().map(|id| format!("{id} {}\n", format!("{id:02x}").repeat(32))).collect()
}

fn save_users(client: &mut Client) -> Option<()> {
    client.order("ACL SAVE").map(drop)
}

fn compact_online(client: &mut Client) -> Option<()> {
    client.order("COMPACT")?;
    while !client.order("INFO everything")?.contains("aidb_compact_completed:1") {
        client.env.sleep(POLL_INTERVAL);
    }
    Some(())
}

/// Takes the steps of `aidb compact`.
fn compact_offline(env: &Env, ids: &[u8]) -> Result<()> {
    let keys = KeyRing::parse(&key_file(ids))?;
    let db = DB::open_in(env.clone(), "/data", Options { encryption: Some(keys.clone()), ..Options::default() })?;
    db.force_compaction()?;
    assert_eq!(rekey_server_files(env, Path::new("/data"), &keys)?, []);
    db.close()
}

/// Lists the files that contain the marker, or whose header names a key other than `key_id`.
fn files_without_key(harness: &Harness, key_id: u8) -> Vec<String> {
    let is_exposed = |bytes: &[u8]| {
        String::from_utf8_lossy(bytes).contains(MARKER)
            || SegmentHeader::decode(bytes).is_ok_and(|header| header.key_id != u32::from(key_id))
            || bytes.strip_prefix(b"AIDBSEAL").is_some_and(|header| header.first() != Some(&key_id))
    };
    harness.files().into_iter().filter(|file| is_exposed(&file.bytes)).map(|file| file.path).collect()
}

/// Leaves a server without encryption, whose saved rules have the first password.
fn prepare(harness: &mut Harness, is_impatient: bool) -> Operator {
    let keys = [&[1][..], &[1, 2], &[2]].map(key_file);
    write_settings(harness, &[("users", ""), ("first", &keys[0]), ("both", &keys[1]), ("second", &keys[2])]);
    let mut operator = Operator { is_impatient, ..Operator::default() };
    operator.serve(harness, "", save_users);
    assert!(files_without_key(harness, 1).iter().any(|path| path.contains("backlog")));
    operator
}

fn scenario(harness: &mut Harness, is_online: bool, is_impatient: bool) {
    let mut operator = prepare(harness, is_impatient);
    for (file, ids, key_id) in [("first", &[1][..], 1), ("both", &[1, 2], 2)] {
        operator.password += 1;
        if is_online {
            operator.serve(harness, file, compact_online);
        } else {
            while process(harness, move |env| compact_offline(env, ids).unwrap()).1.is_none() && !harness.violated() {}
        }
        if harness.violated() {
            return;
        }

        // The operator may now destroy the old key, so nothing that needs it may come back.
        harness.power_loss(Loss::ALL);
        assert_eq!(files_without_key(harness, key_id), [""; 0]);
        if !is_online && key_id == 1 {
            operator.serve(harness, file, save_users);
        }
    }

    operator.password += 1;
    operator.serve(harness, "second", |_| Some(()));
    operator.serve(harness, "second", |_| Some(()));
}

/// Kills the process, and then cuts the power, after each disk operation.
fn crash_at_each_operation(is_online: bool) {
    let start = told(Vec::new(), |harness| drop(prepare(harness, false))).mutating_ios;
    let end = told(Vec::new(), |harness| scenario(harness, is_online, false)).mutating_ios;
    for case in sampled(2 * start..2 * end, 6) {
        let io = case / 2;
        let mode = [LossMode::All, LossMode::Sectors, LossMode::Prefix][(io % 3) as usize];
        let crash = match case % 2 {
            0 => FaultEvent::process_crash(io, true),
            _ => FaultEvent::power_loss(io, true, Loss { mode, salt: io }),
        };
        told(vec![crash], |harness| scenario(harness, is_online, (io + case) % 2 == 1));
    }
}

#[test]
fn a_rotation_by_the_server_survives_a_crash_at_any_step() {
    crash_at_each_operation(true);
}

#[test]
fn a_rotation_by_the_cli_survives_a_crash_at_any_step() {
    crash_at_each_operation(false);
}

/// The second run found the backlog empty and did not sync its directory, so a power loss brought a segment back.
#[test]
fn a_backlog_that_an_interrupted_rotation_has_removed_stays_removed() {
    let has_backlog = |harness: &Harness| harness.files().iter().any(|file| file.path.contains("/backlog/"));
    let rekey = |env: &Env| rekey_server_files(env, Path::new("/data"), &KeyRing::parse(&key_file(&[1]))?);
    let scenario = |harness: &mut Harness| {
        prepare(harness, false);
        process(harness, rekey);
        healed(harness, rekey);
        harness.power_loss(Loss::ALL);
        assert!(!has_backlog(harness));
    };

    let start = told(Vec::new(), |harness| drop(prepare(harness, false))).mutating_ios;
    for io in start..told(Vec::new(), scenario).mutating_ios {
        told(vec![FaultEvent::process_crash(io, true)], scenario);
    }
}
