//! Compares keyspace events and change counts with Redis.

use super::*;
use crate::command::db::Class;

/// Runs a request and lists its events, followed by the keys it invalidated for `WATCH` and client-side caches.
fn events_for(client: &mut Client, request: &str) -> String {
    if called(&split(request)).is_err() {
        return String::new();
    }
    let (batch, executed) = client.begin(request);
    assert_ne!(executed, Executed::Stopped(Stopped::Locks), "{request}");
    batch.commit().expect("the in-memory store does not fail");
    let mut text = String::new();
    let mut modified = BTreeSet::new();

    for change in client.plan.changes() {
        let key = String::from_utf8_lossy(change.key);
        let db = if change.db == 0 { String::new() } else { format!("db{}:", change.db) };
        if !change.event.is_empty() {
            text += &format!("{} {db}{key}\n", change.event);
        }
        // Expiry does not trigger a watch that started after the key had expired.
        if change.modifies && change.db == 0 && change.class != Class::Expired {
            modified.insert(key.into_owned());
        }
    }

    if !modified.is_empty() {
        text += &format!("~ {}\n", Vec::from_iter(modified).join(" "));
    }
    text
}

#[test]
fn events_and_changes_match_redis() {
    let script = std::fs::read_to_string(scripts_dir().join("events.txt")).unwrap();
    let mut client = memory();
    client.databases.record_all_events(true);
    let mut mismatches = Vec::new();
    for part in script.split("> ").skip(1) {
        let (request, expected) = part.split_once('\n').expect("a line for each request");
        client.context = client.context.next();
        let found = events_for(&mut client, request);
        if found != expected {
            mismatches.push(format!("{request}\n  Redis: {expected:?}\n  here:  {found:?}"));
        }
    }
    assert!(mismatches.is_empty(), "{} differ:\n{}", mismatches.len(), mismatches.join("\n"));
}
