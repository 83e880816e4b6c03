//! Replicated maps with leases, locks and revisions: two that were killed, their backups, and one that was recovered
//! from a single node.

use crate::maps::{after, founders, note_members, write_all};
use crate::{expect, killed};
use aidb::Release;
use aidb::replicated::{Condition, LeaseId, Replicated, Revision, Txn};
use aidb_released::map::{cluster, open, open_all, version_line};
use aidb_released::nodes::take_ports;
use aidb_released::server::soon;
use aidb_released::{Entries, Entry, Failure, compatible_with, marks};
use std::mem::forget;
use std::path::Path;
use std::time::Duration;

const HIGH_WATER: &str = "high-water.txt";
const FEATURE: &str = "leases-and-revisions";
/// Each new leader gives a lease its full time again. So the first kind outlasts every check, and the second one ends in it.
const LASTING: Duration = Duration::from_secs(365 * 86_400);
const BRIEF: Duration = Duration::from_secs(4);
/// The steps before the map records revisions, and before the backup.
const EARLY: u64 = 30;
const SAVED: u64 = 60;

/// The last change comes only after a new start.
const CHANGES: &str = "put watched/revoked up
delete watched/revoked -
put watched/brief up
expire watched/brief -
";

fn with(mut entries: Entries, more: &[(&str, &str)]) -> Entries {
    for (key, value) in more {
        entries.insert((String::new(), key.as_bytes().to_vec()), Entry::of(value.as_bytes(), 0));
    }
    entries
}

/// The keys that [`versions`] leaves.
const VERSIONED: [(&str, &str); 6] =
    [("once", "1"), ("twice", "2"), ("again", "2"), ("guarded", "yes"), ("attached", "2"), ("detached", "2")];

/// Writes keys with every kind of history. Notes their revisions, as the replies to the writes tell them.
fn versions(case: &Path, db: &Replicated) -> Result<(), Failure> {
    let mut lines = String::new();
    let mut note = |key: &str, created: Revision, modified: Revision, lease: Option<LeaseId>| {
        lines += &format!("{key}\t{}\n", version_line(created, modified, lease));
    };

    let once = db.put_versioned("once", "1")?;
    note("once", once, once, None);
    note("twice", db.put_versioned("twice", "1")?, db.put_versioned("twice", "2")?, None);

    db.put("again", "1")?;
    db.delete("again")?;
    let again = db.put_versioned("again", "2")?;
    note("again", again, again, None);

    let lease = db.grant(LASTING)?;
    let txn = Txn::new().when(Condition::modified("once", once)).put("guarded", "yes").with_lease(lease.id());
    let guarded = db.transact(txn)?.revision;
    note("guarded", guarded, guarded, Some(lease.id()));
    let created = db.put_versioned("attached", "1")?;
    note("attached", created, db.put_with_lease("attached", "2", lease.id())?, Some(lease.id()));
    let created = db.put_with_lease("detached", "1", lease.id())?;
    note("detached", created, db.put_versioned("detached", "2")?, None);

    // A dropped handle would revoke the lease.
    forget(lease);
    Ok(std::fs::write(case.join("revisions.txt"), lines)?)
}

/// Takes a lock, and lets `other` wait behind a leader whose lease is brief. Records who holds both after a restart.
fn locks(case: &Path, db: &Replicated, other: &Replicated) -> Result<(), Failure> {
    db.lock("released", LASTING)?.unlock()?;
    let held = db.election("held").campaign("holder", LASTING).wait()?;
    let leaving = db.election("passed").campaign("leaving", BRIEF).wait()?;

    let known = other.statistics().leases;
    let campaign = other.election("passed").campaign("waiter", LASTING);
    std::thread::spawn(move || forget(campaign.wait()));
    soon(|| if other.statistics().leases > known { Ok(()) } else { Err("no waiter has a lease".into()) })?;
    // Nobody is told the token of a waiter. It lies between those of the leases before and after it.
    let later = db.grant(LASTING)?.id().0;

    let token = held.token();
    let lines = if compatible_with(case)?.is_some() {
        // These locks have no owner, so they last until their leases expire.
        format!("released\nheld\tholder\t{token}\t{token}\npassed\twaiter\t{}\t{}\n", leaving.token() + 1, later - 1)
    } else {
        // A restarted node gives up both its locks and its queue positions.
        "released\nheld\npassed\n".to_owned()
    };
    forget([held, leaving]);
    Ok(std::fs::write(case.join("locks.txt"), lines)?)
}

/// Records the current revision and the newest lease ID.
fn note_high_water(case: &Path, db: &Replicated) -> Result<(), Failure> {
    let lease = db.grant(BRIEF)?.id().0;
    Ok(std::fs::write(case.join(HIGH_WATER), format!("{}\t{lease}\n", db.snapshot()?.revision()))?)
}

/// Makes all of them in `dir`.
pub fn make(dir: &Path) -> Result<(), Failure> {
    let _ports = take_ports()?;
    let case = |name: &str| std::fs::create_dir_all(dir.join(name)).map(|()| dir.join(name));
    let map = case("map/locks-killed")?;
    let backup = case("map-backup/locks")?;
    killed_with_backup(&map, &backup)?;
    // Only this backup has a `REVISION` file.
    std::fs::copy(map.join(HIGH_WATER), backup.join(HIGH_WATER))?;

    let map = case("map/locks-compatible")?;
    std::fs::write(map.join("compatible-with"), Release::V0_2_0.to_string())?;
    killed_with_backup(&map, &case("map-backup/locks-compatible")?)?;

    recovered(&case("map/recovered")?)
}

fn killed_with_backup(map: &Path, backup: &Path) -> Result<(), Failure> {
    let steps = killed("write-locks", map, 170)?;
    expect(map, "expected.txt", &with(after(steps, 0).0, &VERSIONED))?;
    expect(map, "expected-or.txt", &with(after(steps + 1, 0).0, &VERSIONED))?;
    std::fs::write(map.join("once.txt"), after(steps, 0).1)?;
    marks::note(map, Release::V0_2_0, FEATURE)?;

    // The key of the brief lease has its time to live there. A lasting one would end that of the fixture within a year.
    std::fs::rename(map.join("backup"), backup.join("data"))?;
    expect(backup, "expected.txt", &after(SAVED, 0).0)
}

/// Writes step after step, and answers each with how many there are.
pub fn write_until_killed(case: &Path) -> Result<(), Failure> {
    let nodes = founders();
    let dbs = open_all(case, &nodes)?;
    note_members(case, &dbs, &nodes)?;
    write_all(&dbs, 0..EARLY)?;

    let revoked = dbs[1].grant(LASTING)?;
    let revision = dbs[1].snapshot()?.revision();
    dbs[1].put_with_lease("watched/revoked", "up", revoked.id())?;
    revoked.close()?;
    let brief = dbs[2].grant(BRIEF)?;
    dbs[0].put_with_lease("watched/brief", "up", brief.id())?;
    std::fs::write(case.join("watch.txt"), format!("{revision}\n{CHANGES}"))?;

    locks(case, &dbs[0], &dbs[1])?;
    write_all(&dbs, EARLY..SAVED)?;
    note_high_water(case, &dbs[0])?;
    dbs[0].backup(case.join("backup"))?;
    versions(case, &dbs[2])?;

    for n in SAVED.. {
        write_all(&dbs, n..n + 1)?;
        println!("{}", n + 1);
    }
    Ok(())
}

/// A map whose first node has founded it anew. It keeps its former data, and has had no start without the setting.
fn recovered(case: &Path) -> Result<(), Failure> {
    let nodes = founders();
    let dbs = open_all(case, &nodes)?;
    write_all(&dbs, 0..SAVED)?;
    dbs[0].put_versioned("former", "of the former cluster")?;
    let held = dbs[0].election("held").campaign("holder", LASTING).wait()?;
    std::fs::write(case.join("locks.txt"), format!("held\tholder\t{0}\t{0}\n", held.token()))?;
    // The recovery gives the node a new identity, so no restart releases this lock.
    forget(held);
    note_high_water(case, &dbs[0])?;
    // The survivor has applied every write after this read.
    dbs[0].snapshot()?;
    for db in dbs {
        db.close()?;
    }

    for lost in &nodes[1..] {
        std::fs::remove_dir_all(case.join("data").join(&lost.name))?;
    }
    let mut dbs = vec![open(case, &nodes[0], cluster(case, &nodes[0])?.recover())?];
    dbs.extend(open_all(case, &nodes[1..])?);
    note_members(case, &dbs, &nodes)?;
    write_all(&dbs, SAVED..100)?;
    versions(case, &dbs[1])?;
    for db in &dbs {
        db.snapshot()?;
    }
    for db in dbs {
        db.close()?;
    }

    let (entries, replies) = after(100, 0);
    std::fs::write(case.join("once.txt"), replies)?;
    marks::note(case, Release::V0_2_0, FEATURE)?;
    expect(case, "expected.txt", &with(with(entries, &VERSIONED), &[("former", "of the former cluster")]))
}
